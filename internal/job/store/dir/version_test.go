package dir

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// The test imitates a file system whose times are whole seconds.
func TestRangesDoNotMixWritesOfOneSecond(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		second := time.Now()
		write := func(data string) {
			writeErr := os.WriteFile(dir+"/f", []byte(data), 0o600)
			if err := errors.Join(writeErr, os.Chtimes(dir+"/f", second, second)); err != nil {
				t.Error(err)
			}
		}
		write("aa")
		time.AfterFunc(900*time.Millisecond, func() { write("bb") })

		tree := NewTree(filetree.Local{}, dir, store.Options{})
		e, err := tree.Stat(t.Context(), "f")
		if err != nil {
			t.Fatal(err)
		}
		e.Version = fmt.Sprintf("%d-%d-%d", e.Size, e.Mtime, posix.TimeOf(second))

		var got []byte
		for off := range e.Size {
			err := tree.Read(t.Context(), &e, store.Span{Off: off, Len: 1}, func(_ int64, p []byte) error {
				got = append(got, p...)
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
		}
		if string(got) != "bb" {
			t.Errorf("read %q, want the bytes of the last write", got)
		}
	})
}
