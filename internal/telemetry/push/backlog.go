package push

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/golang/snappy"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/vfs"
)

// Backlog is a spool for processes that come and go, and may use it at the same time: what one could not deliver, the next does.
// Of a message it keeps URL, Text and Body.
type Backlog struct {
	Dir      string      // required, and no Pusher's
	MaxBytes int64       // of waiting messages, beyond which the oldest go; 0 means 128 MiB
	Lost     func(error) // told of what is given up; required
}

// There are two locks, so that a store that is slow to answer keeps nobody's samples from the disk.
const (
	addLock      = "add.lock"
	drainLock    = "drain.lock"
	lockPatience = time.Minute
)

// ErrBusy is returned when another process has kept a [Backlog] to itself for a minute.
var ErrBusy = errors.New("another process is using the spool")

// Add keeps m behind those that wait already.
func (b Backlog) Add(ctx context.Context, m Message) error {
	s, lock, err := b.open(ctx)
	if err != nil {
		return err
	}
	defer lock.Close()
	s.next = max(s.next, uint64(time.Now().UnixNano())) // not the number of one that is gone, which a Drain may be about to remove
	_, dropped, err := s.add(snappy.Encode(nil, fmt.Appendf(nil, "%s\n%s\n%s", m.URL, m.Text, m.Body)))
	if dropped > 0 {
		b.Lost(fmt.Errorf("the spool is full: the oldest %d of its batches had to go", dropped))
	}
	return err
}

// Drain hands the waiting messages to send, the oldest first, and forgets those that are taken, damaged or refused for their content.
// At any other error of send, [ErrDenied] too, it stops and returns that.
func (b Backlog) Drain(ctx context.Context, send func(Message) error) error {
	draining, err := b.lock(ctx, drainLock)
	if err != nil {
		return err
	}
	defer draining.Close()
	s, lock, err := b.open(ctx)
	if err != nil {
		return err
	}
	lock.Close() // s knows no batch that is still being written
	for len(s.kept) > 0 {
		m, err := oldestMessage(ctx, s)
		if errors.As(err, new(*fs.PathError)) && !errors.Is(err, fs.ErrNotExist) {
			return err // it may be whole
		}
		if err == nil {
			if err = send(m); errors.Is(err, ErrDenied) || err != nil && !errors.Is(err, ErrRefused) {
				return err
			}
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // or else an Add has dropped it, and told so
			b.Lost(err)
		}
		s.drop(0)
	}
	return nil
}

func oldestMessage(ctx context.Context, s *spool) (Message, error) {
	_, packed, err := s.get(ctx, "")
	if err != nil {
		return Message{}, err
	}
	plain, err := snappy.Decode(nil, packed)
	parts := bytes.SplitN(plain, []byte("\n"), 3)
	if err != nil || len(parts) < 3 {
		return Message{}, errDamaged
	}
	return Message{URL: string(parts[0]), Text: string(parts[1]), Body: parts[2]}, nil
}

// open returns the spool as it is now. Nobody else adds to it until lock is closed.
func (b Backlog) open(ctx context.Context) (s *spool, lock *os.File, err error) {
	if lock, err = b.lock(ctx, addLock); err != nil {
		return nil, nil, err
	}
	if s, err = openSpool(vfs.OS, b.Dir, cmp.Or(b.MaxBytes, spoolBytes)); err != nil {
		return nil, nil, errors.Join(fmt.Errorf("open spool: %w", err), lock.Close())
	}
	return s, lock, nil
}

// lock takes a lock, which is held until the file is closed or the process ends.
func (b Backlog) lock(ctx context.Context, name string) (*os.File, error) {
	if err := os.MkdirAll(b.Dir, 0o750); err != nil {
		return nil, err
	}
	f, err := os.OpenFile(filepath.Join(b.Dir, name), os.O_CREATE|os.O_RDWR, 0o640)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, lockPatience, ErrBusy)
	defer cancel()
	for {
		if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err == nil {
			return f, nil
		} else if !errors.Is(err, unix.EWOULDBLOCK) {
			return nil, errors.Join(fmt.Errorf("lock %s: %w", f.Name(), err), f.Close())
		}
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			return nil, errors.Join(context.Cause(ctx), f.Close())
		}
	}
}
