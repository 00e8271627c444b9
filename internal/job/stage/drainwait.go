package stage

import (
	"context"
	"encoding/json"
	"errors"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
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
// their successors, and the logs up to then. It fails if the drain keeps failing, or ends.
func AwaitDrain(ctx context.Context, fsys *client.FS) error {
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
	return err
}

// waiters is the drain's side of [AwaitDrain].
type waiters struct {
	fsys        *client.FS
	reply, sent drainReply
	owed        map[any]bool // the paths and inodes that the current ticket waits for; nil before its first round
}

// poll reports whether a ticket is open. After an error, the next call tries again.
func (w *waiters) poll() bool {
	if !w.isOpen() {
		if requested, _ := readXattr[int64](w.fsys, requestXattr); requested > w.reply.Started {
			w.reply.Started, w.owed = requested, nil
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
	owed := map[any]bool{}
	for _, n := range all.listDirty() {
		staysOpen := n.open && time.Since(n.activity.first) > idleAfter && !n.isLog()
		if n.waiting && !staysOpen && (w.owed == nil || w.owed[n.Path] || w.owed[n.id]) {
			owed[n.Path], owed[n.id] = true, true
		}
	}
	if w.owed = owed; len(owed) == 0 {
		w.reply.Safe = w.reply.Started
	}
}

func (w *waiters) fail(ticket int64, err error) {
	const maxLength = 4096
	w.reply.Failed, w.reply.Error = ticket, err.Error()
	w.reply.Error = w.reply.Error[:min(len(w.reply.Error), maxLength)]
}
