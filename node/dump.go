package node

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxTransfers = 8               // dumps and loads at the same time
	transferIdle = 1 * time.Minute // after which one is given up
)

var errGivenUp = errors.New("dump or load given up")

// transfers are the dumps and loads under way, by number. Each is a coroutine that makes or reads a snapshot while its parts come
// and go.
type transfers struct {
	mu  sync.Mutex
	all map[uint64]*transfer // guarded by mu
}

type transfer struct {
	mu   sync.Mutex // held while a part is dealt with
	idle *time.Timer
	stop func() // ends the coroutine
	off  int64  // in the snapshot, of the next part
	last int64  // bytes in the part before, which comes again when its reply was lost

	over atomic.Bool // it is only there in case its last reply was lost

	dump *dump // one of these is set
	load *load
}

// begin adds a transfer. It ends when it was idle for long, or with end.
func (s *transfers) begin(t *transfer) (id uint64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, old := range s.all {
		if len(s.all) >= maxTransfers && old.over.Load() { // its coroutine has ended
			old.idle.Stop()
			delete(s.all, id)
		}
	}
	if len(s.all) >= maxTransfers {
		t.stop()
		return 0, wire.Busy("%d dumps and loads are under way", len(s.all))
	}
	if s.all == nil {
		s.all = map[uint64]*transfer{}
	}
	id = draw()
	s.all[id] = t
	t.idle = time.AfterFunc(transferIdle, func() { s.end(id) })
	return id, nil
}

// use returns a transfer, locked.
func (s *transfers) use(id uint64) (*transfer, error) {
	s.mu.Lock()
	c := s.all[id]
	s.mu.Unlock()
	if c == nil {
		return nil, refuse(syscall.ESTALE, "the dump or load was given up, or another node leads: begin again")
	}
	c.mu.Lock()
	c.idle.Reset(transferIdle)
	return c, nil
}

func (s *transfers) end(id uint64) {
	s.mu.Lock()
	c := s.all[id]
	delete(s.all, id)
	s.mu.Unlock()
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.idle.Stop()
		c.stop()
	}
}

// close ends all.
func (s *transfers) close() error {
	s.mu.Lock()
	ids := slices.Collect(maps.Keys(s.all))
	s.mu.Unlock()
	for _, id := range ids {
		s.end(id)
	}
	return nil
}

// dump is a snapshot that is made part by part.
type dump struct {
	next func() (part []byte, more bool)
	part []byte // made last
}

// partYielder passes on what is written to it.
type partYielder func([]byte) bool

func (yield partYielder) Write(p []byte) (int, error) {
	for part := range slices.Chunk(p, wire.DumpPart) {
		if !yield(part) {
			return 0, errGivenUp
		}
	}
	return len(p), nil
}

func newDump(s *state.Snapshot) *transfer {
	next, stop := iter.Pull(func(yield func([]byte) bool) {
		w := bufio.NewWriterSize(partYielder(yield), wire.DumpPart)
		if _, err := s.WriteTo(w); err == nil {
			_ = w.Flush() // it fails only when it was stopped
		}
	})
	return &transfer{dump: &dump{next: next}, stop: stop}
}

// again reports whether the part at off was dealt with, and its reply lost. Other parts than that and the next are refused.
func (c *transfer) again(off int64) (bool, error) {
	if off != c.off && (off != c.off-c.last || c.last == 0) {
		return false, wire.Fail(syscall.EINVAL)
	}
	return off != c.off, nil
}

func (c *transfer) moved(n int) { c.off, c.last = c.off+int64(n), int64(n) }

func (n *Node) dumpPart(ctx context.Context, r *wire.DumpRequest, _ *bufpool.Buffer) (*wire.DumpReply, *bufpool.Buffer, error) {
	if r.Dump == 0 {
		var s *state.Snapshot
		err := n.view(ctx, func(now *state.State) syscall.Errno {
			s = now.Freeze()
			return 0
		})
		if err == nil {
			r.Dump, err = n.transfers.begin(newDump(s))
		}
		if err != nil {
			return nil, nil, err
		}
	}
	c, err := n.transfers.use(r.Dump)
	if err != nil {
		return nil, nil, err
	}
	defer c.mu.Unlock()
	again, err := c.again(r.Off)
	if c.dump == nil || err != nil {
		return nil, nil, wire.Fail(syscall.EINVAL)
	}
	if !again {
		part, more := c.dump.next()
		c.over.Store(!more)
		c.dump.part = append(c.dump.part[:0], part...)
		c.moved(len(part))
	}
	buf := bufpool.Get(len(c.dump.part))
	copy(buf.B, c.dump.part)
	return &wire.DumpReply{Dump: r.Dump}, buf, nil
}

// load is a snapshot that is read part by part.
type load struct {
	next  func() (_ struct{}, more bool) // reads on until another part is needed
	yield func(struct{}) bool
	part  []byte // given and not yet read
	end   bool   // there are no more
	state *state.State
	err   error
	done  bool // state has become the cluster's
}

func newLoad() *transfer {
	l := &load{}
	var stop func()
	l.next, stop = iter.Pull(func(yield func(struct{}) bool) {
		l.yield = yield
		l.state, l.err = state.Read(l)
	})
	return &transfer{load: l, stop: stop}
}

// Read implements [io.Reader] for the coroutine.
func (l *load) Read(p []byte) (int, error) {
	for len(l.part) == 0 {
		if l.end {
			return 0, io.EOF
		}
		if !l.yield(struct{}{}) {
			return 0, errGivenUp
		}
	}
	n := copy(p, l.part)
	l.part = l.part[n:]
	return n, nil
}

func (n *Node) loadPart(ctx context.Context, r *wire.LoadRequest, body *bufpool.Buffer) (*wire.LoadReply, *bufpool.Buffer, error) {
	err := n.mustLead()
	if err == nil && r.Load == 0 {
		r.Load, err = n.transfers.begin(newLoad())
	}
	if err != nil {
		return nil, nil, err
	}
	c, err := n.transfers.use(r.Load)
	if err != nil {
		return nil, nil, err
	}
	defer c.mu.Unlock()
	again, err := c.again(r.Off)
	l := c.load
	if l == nil || err != nil {
		return nil, nil, wire.Fail(syscall.EINVAL)
	}
	if !again {
		if body != nil {
			l.part = body.B
			c.moved(len(body.B))
		}
		l.end = l.end || r.End
		_, more := l.next()
		defer c.over.Store(!more)
		l.part = nil // the buffer is the caller's
	}
	if l.err != nil {
		return nil, nil, refuse(syscall.EINVAL, "%v", l.err)
	}
	if l.end && !l.done {
		err = n.adopt(ctx, l.state, r.Force)
		if l.done = err == nil; l.done {
			l.state = nil
		}
	}
	return &wire.LoadReply{Load: r.Load}, nil, err
}

// adopt makes s, which comes from a dump, the cluster's metadata.
func (n *Node) adopt(ctx context.Context, s *state.State, force bool) error {
	if absent := s.Absent(n.meta.Map()); len(absent) > 0 && !force {
		var names []string
		for _, t := range absent {
			names = append(names, fmt.Sprintf("%s:%s", t.Node, t.Path))
		}
		return refuse(syscall.ENODEV, "the dump has data on %s, which the cluster lacks: start all nodes first, or give that up for good with --force", strings.Join(names, ", "))
	}
	held, err := n.survey(ctx, s)
	if err != nil {
		return fmt.Errorf("look for chunks: %w", err)
	}
	if err := n.meta.Replace(ctx, s, held, force); err != nil {
		return err
	}
	n.log.Info("metadata loaded", zap.Int("inodes", s.Inodes()))
	return nil
}
