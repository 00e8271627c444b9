package metadata

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/metadata/command"
)

// reserveBytes is room for some ten thousand changes.
const reserveBytes = 8 << 20

// reserve is a file that holds space for the day the disk is full. Then it is removed, and until there is space again,
// changes that need more of it are refused. Without a reserve nobody could delete anything.
type reserve struct {
	fs    vfs.FS
	name  string
	spent atomic.Bool

	mu     sync.Mutex
	looked time.Time
}

// build makes the reserve when it is missing and there is room for twice as much. It looks once in a second at most.
func (r *reserve) build() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.looked) < time.Second {
		return nil
	}
	r.looked = time.Now()
	free, _, err := r.fs.Free(filepath.Dir(r.name))
	if err != nil {
		return err
	}
	f, err := r.fs.OpenFile(r.name, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	size, err := f.Size()
	if err == nil && size < reserveBytes && free < 2*reserveBytes {
		err = syscall.ENOSPC
	}
	if err == nil {
		err = f.Allocate(0, reserveBytes)
	}
	r.spent.Store(errors.Is(err, syscall.ENOSPC))
	return errors.Join(err, f.Close())
}

// spend gives the space away when err says that the disk is full, and reports whether it is worth trying again.
func (r *reserve) spend(err error) bool {
	return errors.Is(err, syscall.ENOSPC) && !r.spent.Swap(true) && r.fs.Remove(r.name) == nil
}

// refuses reports whether the disk is too full for a command.
func (r *reserve) refuses(c command.Command) bool {
	if !r.spent.Load() {
		return false
	}
	switch c.Kind() {
	case command.KindCreate, command.KindMkdir, command.KindSymlink, command.KindLink, command.KindSetXattr:
		_ = r.build() // when it cannot, the answer stands
		return r.spent.Load()
	}
	return false
}

// Full reports whether this node's disk is too full for new names, so that nobody can make one while it leads.
func (s *Service) Full() bool { return s.logs.disk.reserve.refuses(&command.Create{}) }
