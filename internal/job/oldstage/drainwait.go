package oldstage

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Waiters and the drain meet in unlisted attributes of the root, which any client of the job can reach. A waiter
// requests the ticket after the last one started. The drain lists its directories only after it has started that.
const (
	requestXattr = posix.XattrBaselinePrefix + "drain-request"
	replyXattr   = posix.XattrBaselinePrefix + "drain-reply"
	waitInterval = 100 * time.Millisecond
)

type drainReply struct {
	Started, Safe, Failed int64  // the latest ticket in each state
	Error                 string // why
	Omitted               string // the open files that the safe ticket does not cover
}

func readXattr[T any](fsys *client.FS, name string) (value T, _ error) {
	text, err := fsys.Getxattr("/", name)
	if err == nil {
		err = json.Unmarshal(text, &value)
	}
	return value, err
}

func writeXattr(fsys *client.FS, name string, value any) error {
	text, _ := json.Marshal(value) // numbers and strings
	return fsys.Setxattr("/", name, text, 0)
}

// ErrNoDrain is returned by [AwaitDrain] for a cluster without a drain.
var ErrNoDrain = errors.New("this file system has no drain")

// AwaitDrain returns nil once the destinations of the job's drain have all files that were closed before the call, or
// their successors, and the logs up to then. It warns of the open files that it cannot wait for. It fails if the drain
// keeps failing, or ends.
func AwaitDrain(ctx context.Context, fsys *client.FS, warn func(string)) error {
	fsys = fsys.WithContext(ctx)
	reply, err := readXattr[drainReply](fsys, replyXattr)
	if errors.Is(err, syscall.ENODATA) {
		return ErrNoDrain
	}
	for ticket := reply.Started + 1; err == nil && reply.Safe < ticket; {
		if reply.Failed >= ticket {
			return errors.New(reply.Error)
		}
		// Another waiter may have overwritten the request with an earlier one.
		if requested, _ := readXattr[int64](fsys, requestXattr); max(requested, reply.Started) < ticket {
			if err := writeXattr(fsys, requestXattr, ticket); err != nil {
				return err
			}
		}
		sleep(ctx, waitInterval)
		reply, err = readXattr[drainReply](fsys, replyXattr)
	}
	if err == nil && reply.Omitted != "" {
		warn("not drained, since still being written: " + reply.Omitted)
	}
	return err
}

// waiters is the drain's side of [AwaitDrain].
type waiters struct {
	fsys        *client.FS
	reply, sent drainReply
	owed        map[any]bool // the paths and inodes that the current ticket waits for; nil before its first round
	omitted     []string
	started     time.Time // the current ticket
}

// poll reports whether a ticket is open. After an error, the next call tries again.
func (w *waiters) poll() bool {
	if !w.isOpen() {
		if requested, _ := readXattr[int64](w.fsys, requestXattr); requested > w.reply.Started {
			w.reply.Started, w.owed, w.omitted, w.started = requested, nil, nil, time.Now()
		}
	}
	if w.reply != w.sent && writeXattr(w.fsys, replyXattr, w.reply) == nil {
		w.sent = w.reply
	}
	return w.isOpen() && w.reply == w.sent
}

func (w *waiters) isOpen() bool { return w.reply.Started > max(w.reply.Safe, w.reply.Failed) }

// settle follows a successful round for the open ticket.
func (w *waiters) settle(all snapshots) {
	owed, omitted := map[any]bool{}, []string{}
	for i, n := range all.listDirty() {
		switch {
		case !n.waiting || w.owed != nil && !w.owed[n.Path] && !w.owed[n.id]:
		case !w.staysOpen(n):
			owed[n.Path], owed[n.id] = true, true
		case n.Size > 0:
			_, name := all[i].locate(n.entry)
			omitted = append(omitted, filetree.Quote(name))
		}
	}
	if w.owed, w.omitted = owed, append(w.omitted, omitted...); len(owed) == 0 {
		w.reply.Safe, w.reply.Omitted = w.reply.Started, shorten(strings.Join(w.omitted, ", "))
	}
}

// staysOpen reports whether waiting for a file could take as long as the job.
func (w *waiters) staysOpen(n *node) bool {
	waited := time.Since(w.started) // a close takes a moment to reach its mount, and longer to reach the leader
	isOpen := n.open && (n.reported && waited > time.Second || waited > 2*idleAfter)
	return isOpen && !n.isLog() && time.Since(n.activity.first) > idleAfter &&
		(n.Size == 0 || n.isOverwriting() || n.activity.changed.Sub(w.started) > time.Second)
}

// shorten makes text fit into a reply.
func shorten(text string) string { return text[:min(len(text), 4096)] }

func (w *waiters) fail(ticket int64, err error) {
	w.reply.Failed, w.reply.Error = ticket, shorten(err.Error())
}
