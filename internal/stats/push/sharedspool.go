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

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/wal"
)

// SharedSpool is a spool for short-lived processes, which may use it concurrently. Messages that
// one process cannot deliver are delivered by the next. It persists the URL, ContentType and Body
// of each message.
type SharedSpool struct {
	Dir      string      // required; must not be shared with a Pusher
	MaxBytes int64       // the oldest messages are dropped above this size; 0 means 128 MiB
	OnDrop   func(error) // called when messages are dropped; required
}

// Adding and draining use separate locks so that a slow store does not block spooling.
const (
	addLock   = "add.lock"
	drainLock = "drain.lock"

	// lockTimeout outlasts a holder that is waiting for a hung store.
	lockTimeout = 2 * sendTimeout
	// lockPollInterval is arbitrary. The lock is polled because a blocked flock cannot be canceled.
	lockPollInterval = 10 * time.Millisecond
)

// ErrBusy is returned when another process holds a [SharedSpool] lock for more than a minute.
var ErrBusy = errors.New("another process is using the spool")

// Add appends m to the spool.
func (b SharedSpool) Add(ctx context.Context, m Message) error {
	s, lock, err := b.open(ctx)
	if err != nil {
		return err
	}
	defer lock.Close()
	defer s.close()
	dropped, err := s.add(snappy.Encode(nil, fmt.Appendf(nil, "%s\n%s\n%s", m.URL, m.ContentType, m.Body)))
	if dropped > 0 {
		b.OnDrop(fmt.Errorf("spool is full: dropped the oldest %d batches", dropped))
	}
	return err
}

// Drain passes the spooled messages to send, oldest first, and removes those that are accepted,
// corrupt or rejected for their content. It stops at any other error, including [ErrDenied], and
// returns it.
func (b SharedSpool) Drain(ctx context.Context, send func(Message) error) error {
	// One process drains at a time, or messages would be sent twice and out of order.
	draining, err := b.lock(ctx, drainLock)
	if err != nil {
		return err
	}
	defer draining.Close()

	// List the batches under the lock of Add, or one that is half written would be dropped as corrupt. Release it
	// before sending, so that a slow store does not block spooling. Later batches are left to their writers.
	s, lock, err := b.open(ctx)
	if err != nil {
		return err
	}
	defer s.close()
	lock.Close()

	// A batch is deleted only after its outcome is known, so a crash repeats it at worst.
	for _, batch := range s.listBatches(wal.Position{}) {
		m, err := readMessage(s.log, batch)
		if errors.As(err, new(*fs.PathError)) && !errors.Is(err, fs.ErrNotExist) {
			return err // an I/O error does not mean that the batch is corrupt
		}
		if err == nil {
			err = send(m)

			// A message with bad content would block those behind it forever. A denial also matches ErrRejected,
			// but the same message can succeed once the credentials or the URL are fixed.
			rejected := errors.Is(err, ErrRejected) && !errors.Is(err, ErrDenied)
			if err != nil && !rejected {
				return err
			}
		}

		// A missing batch was dropped by a concurrent Add, which has reported that itself.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			b.OnDrop(err)
		}
		s.dropBefore(batch.Number + 1)
	}
	return nil
}

var errCorrupt = errors.New("spooled batch is corrupt")

func readMessage(log *wal.Log, batch wal.Segment) (Message, error) {
	var compressed []byte
	err := log.ReadSegment(batch, func(record []byte, _ wal.Position) error {
		compressed = bytes.Clone(record)
		return nil
	})
	if compressed == nil {
		return Message{}, errors.Join(errCorrupt, err)
	}
	plain, err := snappy.Decode(nil, compressed)
	parts := bytes.SplitN(plain, []byte("\n"), 3)
	if err != nil || len(parts) < 3 {
		return Message{}, errCorrupt
	}
	return Message{URL: string(parts[0]), ContentType: string(parts[1]), Body: parts[2]}, nil
}

// open opens the spool and blocks Add in other processes until lock is closed.
func (b SharedSpool) open(ctx context.Context) (s *spool, lock *os.File, err error) {
	lock, err = b.lock(ctx, addLock)
	if err != nil {
		return nil, nil, err
	}
	s, err = openSpool(vfs.OS, b.Dir, cmp.Or(b.MaxBytes, defaultSpoolBytes))
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("open spool: %w", err), lock.Close())
	}
	return s, lock, nil
}

// lock acquires a file lock, which is held until the file is closed or the process exits.
func (b SharedSpool) lock(ctx context.Context, name string) (*os.File, error) {
	if err := os.MkdirAll(b.Dir, 0o750); err != nil {
		return nil, err
	}
	f, err := os.OpenFile(filepath.Join(b.Dir, name), os.O_CREATE|os.O_RDWR, 0o640)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, lockTimeout, ErrBusy)
	defer cancel()
	for {
		if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err == nil {
			return f, nil
		} else if !errors.Is(err, unix.EWOULDBLOCK) {
			return nil, errors.Join(fmt.Errorf("lock %s: %w", f.Name(), err), f.Close())
		}
		if !backoff.Sleep(ctx, lockPollInterval) {
			return nil, errors.Join(context.Cause(ctx), f.Close())
		}
	}
}
