package drain

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"math"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Waiters and the drain meet in unlisted attributes of the root, which every client of the job can reach. A waiter
// reads the reply, and requests the ticket after the last one that was started. The drain takes a snapshot for a ticket
// only after it has announced its start, so that snapshot follows the waiter's call. All who ask meanwhile share one
// ticket and round.
const (
	requestAttr = posix.XattrSyncStatePrefix + "drain-request" // the requested ticket
	forceAttr   = posix.XattrSyncStatePrefix + "drain-force"   // likewise, from a waiter that accepts losses
	replyAttr   = posix.XattrSyncStatePrefix + "drain-reply"
)

const (
	pollPeriod   = MinInterval // no reply can come sooner than a round
	maxTextBytes = 4096        // keeps a reply within the size of an attribute, however it is escaped

	// closeTimeout limits the last reply. That is one commit, which takes milliseconds on a healthy cluster. More would
	// delay the end of a job whose cluster is down, and the waiters end with the job anyway.
	closeTimeout = time.Second
)

// reply is what the drain tells all waiters.
type reply struct {
	Started, Safe, Failed int64  // the latest ticket in each state
	Forced                int64  // the latest ticket that was started with force
	Error                 string // why Failed has
	Problem               string // see [Status]; only while a ticket is open
}

// mailbox stores JSON values by name. A read fails with ENODATA if there is none.
type mailbox interface {
	read(ctx context.Context, name string, value any) error
	write(ctx context.Context, name string, value any) error
}

// rootAttrs is the mailbox of a cluster.
type rootAttrs struct{ fsys *client.FS }

func (a rootAttrs) read(ctx context.Context, name string, value any) error {
	text, err := a.fsys.WithContext(ctx).Getxattr("/", name)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, value)
}

func (a rootAttrs) write(ctx context.Context, name string, value any) error {
	text, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return a.fsys.WithContext(ctx).Setxattr("/", name, text, 0)
}

// ErrNoDrain is returned by [Wait] for a cluster without a drain.
var ErrNoDrain = errors.New("this file system has no drain")

// ErrOtherUser is returned by [Wait] if the caller may not use the attributes of the root.
var ErrOtherUser = errors.New("this user may not ask the job to drain")

// Wait has the job's drain take a snapshot at once, and returns nil when its destinations show a state from after the
// call. With force, that state may lack what a dead mount has lost. warn is told why the wait takes long. Wait fails if
// the drain keeps failing, or ends.
func Wait(ctx context.Context, fsys *client.FS, force bool, warn func(string)) error {
	err := wait(ctx, rootAttrs{fsys}, force, warn)
	if errors.Is(err, fs.ErrPermission) {
		return ErrOtherUser
	}
	return err
}

func wait(ctx context.Context, box mailbox, force bool, warn func(string)) error {
	var ticket int64
	for warned := false; ; backoff.Sleep(ctx, pollPeriod) {
		var r reply
		err := box.read(ctx, replyAttr, &r)
		if errors.Is(err, syscall.ENODATA) {
			return ErrNoDrain
		} else if err != nil {
			return err
		}

		if ticket != 0 && r.Safe >= ticket {
			return nil
		}
		// A waiter without force may have had our ticket started before our request arrived.
		if ticket == 0 || force && r.Started >= ticket && r.Forced < ticket {
			ticket = r.Started + 1
		}
		if r.Failed >= ticket {
			return errors.New(r.Error)
		}
		if r.Problem != "" && !warned {
			warned = true
			warn(r.Problem)
		}

		// The request is repeated until its ticket starts, since a slower waiter may overwrite it with an earlier one.
		if r.Started < ticket {
			if err := sendRequest(ctx, box, request{ticket, force}); err != nil {
				return err
			}
		}
	}
}

// request is a ticket that waits for a round, or the zero value.
type request struct {
	ticket int64
	force  bool
}

func (r request) isOpen() bool { return r.ticket != 0 }

func sendRequest(ctx context.Context, box mailbox, r request) error {
	// The drain polls only requestAttr, so the other one is written first.
	if r.force {
		if err := box.write(ctx, forceAttr, r.ticket); err != nil {
			return err
		}
	}

	// Thousands of ranks may wait at once, and each write is a commit.
	var requested int64
	if err := box.read(ctx, requestAttr, &requested); err != nil || requested >= r.ticket {
		return err
	}
	return box.write(ctx, requestAttr, r.ticket)
}

// waiters is the drain's side of [Wait].
type waiters struct {
	box     mailbox
	changed chan struct{} // holds a value if a ticket has ended

	mu    sync.Mutex // guards the fields below
	reply reply
	sent  reply // what waiters can read
}

func newWaiters(box mailbox) *waiters { return &waiters{box: box, changed: make(chan struct{}, 1)} }

// open makes the drain known to [Wait].
func (w *waiters) open(ctx context.Context) error {
	// A salvaged cluster has the tickets of an earlier run. An old forced one must not accept the losses of this run.
	for _, name := range []string{requestAttr, forceAttr} {
		if err := w.box.write(ctx, name, 0); err != nil {
			return err
		}
	}
	return w.box.write(ctx, replyAttr, reply{})
}

// serve reads requests and writes replies until ctx ends. It signals wake when a ticket has started.
func (w *waiters) serve(ctx context.Context, wake chan<- struct{}) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-w.changed:
		case <-time.After(pollPeriod):
		}

		// Errors are ignored, since the next turn tries again.
		_ = w.receive(ctx)
		before := w.findOpen()
		_ = w.send(ctx)
		if w.findOpen() != before {
			periodic.Wake(wake)
		}
	}
}

// receive starts the requested ticket, if it is new.
func (w *waiters) receive(ctx context.Context) error {
	w.mu.Lock()
	started := w.reply.Started
	w.mu.Unlock()

	var requested, forced int64
	if err := w.box.read(ctx, requestAttr, &requested); err != nil || requested <= started {
		return err
	}
	if err := w.box.read(ctx, forceAttr, &forced); err != nil {
		return err
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.reply.Started = requested
	if forced == requested {
		w.reply.Forced = forced
	}
	return nil
}

// send writes the reply if it has changed.
func (w *waiters) send(ctx context.Context) error {
	w.mu.Lock()
	r := w.reply
	isSent := r == w.sent
	w.mu.Unlock()
	if isSent {
		return nil
	}

	if err := w.box.write(ctx, replyAttr, r); err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sent = r
	return nil
}

// findOpen returns the latest ticket, if it needs a round. That round also serves all earlier ones.
func (w *waiters) findOpen() request {
	w.mu.Lock()
	defer w.mu.Unlock()

	// A ticket counts only once its start can be read. Until then a new waiter would choose the same one, and be
	// satisfied by a snapshot from before its call.
	ended := max(w.reply.Safe, w.reply.Failed)
	if w.sent.Started <= ended {
		return request{}
	}
	return request{ticket: w.sent.Started, force: w.sent.Forced > ended}
}

// succeed ends the wait for r, if it is open.
func (w *waiters) succeed(r request) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reply.Safe = max(w.reply.Safe, r.ticket)
	w.reply.Problem = ""
	periodic.Wake(w.changed)
}

// fail ends the wait for r with err, if it is open.
func (w *waiters) fail(r request, err error) {
	if !r.isOpen() {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reply.Failed = r.ticket
	w.reply.Error = shorten(err.Error())
	w.reply.Problem = ""
	periodic.Wake(w.changed)
}

// setProblem tells the present waiters, if any, why they are kept waiting.
func (w *waiters) setProblem(text string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.reply.Problem == "" && w.reply.Started > max(w.reply.Safe, w.reply.Failed) {
		w.reply.Problem = shorten(text)
	}
}

// close fails all present and future waiters, with err if that is not nil. serve must have returned.
func (w *waiters) close(err error) {
	if err == nil {
		err = errors.New("the job is ending")
	}
	w.fail(request{ticket: math.MaxInt64}, err)

	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	_ = w.send(ctx) // see closeTimeout
}

// ReleaseWaiters makes all present and future calls of [Wait] fail. It is for the successor of a drain that has
// died: the last round waits for the job's programs, which must therefore not wait for a round.
func ReleaseWaiters(ctx context.Context, fsys *client.FS) error {
	last := reply{Failed: math.MaxInt64, Error: "the job is ending, and saves its state once its programs have exited"}
	return rootAttrs{fsys}.write(ctx, replyAttr, last)
}

func shorten(text string) string { return text[:min(len(text), maxTextBytes)] }
