package extent

import (
	"path/filepath"
	"syscall"
	"testing"

	"go.uber.org/goleak"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/storetest"
	"github.com/benchfs/benchfs/chunkstore/uring"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func open(t testing.TB, cfg Config) *Store {
	t.Helper()
	s, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// needRings skips the test unless it can create one ring after another. Some kernels count rings as locked memory,
// and release a closed one only later, so with a limit of 64 KiB the first would succeed and the third fail.
func needRings(t *testing.T) {
	t.Helper()
	for range 32 {
		ring, err := uring.New()
		if err != nil {
			t.Skipf("io_uring unavailable: %v", err)
		}
		defer ring.Close()
	}
}

func TestStore(t *testing.T) {
	for _, driver := range driverNames() {
		t.Run(driver, func(t *testing.T) {
			if driver != "sync" {
				needRings(t)
			}
			open := func(t testing.TB, cfg Config) *Store {
				s := open(t, cfg)
				if got := s.driver.name(); got != driver {
					t.Errorf("the store uses the driver %s, want %s", got, driver)
				}
				return s
			}
			storetest.Run(t, storetest.Harness{
				Open: func(t testing.TB, maxBytes int64) chunkstore.Store {
					return open(t, Config{Dir: t.TempDir(), MaxBytes: maxBytes, Driver: driver})
				},
				Reopen: func(t testing.TB, s chunkstore.Store) chunkstore.Store {
					if err := s.Close(); err != nil {
						t.Fatal(err)
					}
					old := s.(*Store)
					return open(t, Config{Dir: old.dir, MaxBytes: old.capacity * sectorBytes, Driver: driver})
				},
				Corrupt: corruptChunk,
			})
		})
	}
}

func TestDriverFallback(t *testing.T) {
	cfg := Config{Dir: t.TempDir(), Driver: "forbidden"}
	if _, err := Open(cfg); err == nil {
		t.Fatal("Open accepted an unknown driver")
	}
	uring.Drivers[cfg.Driver] = func() (*uring.Ring, error) { return nil, syscall.EPERM }
	defer delete(uring.Drivers, cfg.Driver)
	s := open(t, cfg)
	defer s.Close()
	if got := s.driver.name(); got != "sync" {
		t.Errorf("without io_uring, the store reports the driver %s", got)
	}
}

// corruptChunk flips a bit in the on-disk copy of byte off of a chunk.
func corruptChunk(t testing.TB, store chunkstore.Store, id chunkmeta.ID, off int64) {
	t.Helper()
	s := store.(*Store)
	r := s.index.get(id).appendRunsIn(nil, uint32(off/sectorBytes), uint32(off/sectorBytes)+1)[0]
	file, sector := locateSector(r.disk)
	flipBit(t, s.fsys, filepath.Join(s.dir, dataName(file)), sector*sectorBytes+off%sectorBytes)
}
