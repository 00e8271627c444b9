package extent

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/internal/vfs"
)

// heldFile tells of each write as it begins, and lets it end when it is told to.
type heldFile struct {
	vfs.File
	name  string
	begun chan<- string
	end   chan struct{}
}

func (f heldFile) WriteAt(p []byte, _ int64) (int, error) {
	f.begun <- f.name
	<-f.end
	return len(p), nil
}

func TestLanes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begun := make(chan string, 4)
		direct, cached := heldFile{nil, "direct", begun, make(chan struct{})}, heldFile{nil, "cached", begun, make(chan struct{})}
		l, file := newLanes(), &dataFile{File: direct, cached: cached}
		write := func(off int64, n int) {
			go l.write(syncDriver{}, []transfer{{file, make([]byte, n), off, true}})
		}
		expect := func(what string, want ...string) {
			t.Helper()
			synctest.Wait()
			var got []string
			for len(begun) > 0 {
				got = append(got, <-begun)
			}
			if !slices.Equal(got, want) {
				t.Errorf("%s: %v have begun, want %v", what, got, want)
			}
		}
		write(2*folioBytes-sectorBytes, sectorBytes)
		expect("a small write", "cached")
		write(sectorBytes, folioBytes)
		expect("a large one that reaches into its folio")
		write(0, sectorBytes)
		expect("a small one beside that", "direct")
		write(2*folioBytes, sectorBytes)
		expect("a small one elsewhere", "cached")
		close(cached.end)
		expect("when the first has ended", "direct")
		close(direct.end)
		if synctest.Wait(); len(l.cached)+len(l.direct) > 0 {
			t.Errorf("left over: %v, %v", l.cached, l.direct)
		}
	})
}
