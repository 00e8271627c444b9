package attach

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// Random delays let another client replace the temporary directory at any step.
func TestPublishIntoReplacedDirectory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 1, 1, 1<<20)
		defer c.Down()
		owner := c.Client()
		defer owner.Close()
		attacker := c.Client()
		defer attacker.Close()
		c.ImpairNetwork(0, 20*time.Millisecond)

		refusals := 0
		for i := range 50 {
			parent := fmt.Sprint("/", i)
			treetest.Must(t, attacker.MkdirAll(parent+"/planted", 0o777))
			info, err := attacker.Lstat(parent + "/planted")
			treetest.Must(t, err)
			planted := filetree.Attr(info).Ino

			var isDone atomic.Bool
			var attack sync.WaitGroup
			attack.Go(func() {
				for !isDone.Load() && !swapTemporary(t, attacker, parent) {
					time.Sleep(time.Millisecond)
				}
			})
			a := &Attachment{Secret: "secret", Writable: true}
			a.Source.Route.Dir = store.RawString(parent + "/data")
			err = a.Publish(t.Context(), owner)
			isDone.Store(true)
			attack.Wait()

			if errors.Is(err, errReplaced) {
				refusals++
			} else if err != nil || a.Dir == planted {
				t.Fatalf("Publish has accepted the planted directory, or returned %v", err)
			}
			for _, name := range []string{posix.XattrAttachment, posix.XattrAttachmentKey} {
				v := volume.Unwrap(attacker)
				req := &wire.XattrRequest{At: command.At{Dir: planted}, Cred: *v.Cred(), Name: name}
				if _, err := v.Xattr(t.Context(), req); !volume.IsErrno(err, syscall.ENODATA) {
					t.Fatalf("read %s of the planted directory: %v, want ENODATA", name, err)
				}
			}
		}
		if refusals == 0 {
			t.Error("no attack has been in time")
		}
	})
}

// swapTemporary exchanges the temporary directory in parent with "planted", and reports whether it has found one.
func swapTemporary(t *testing.T, fsys *client.FS, parent string) bool {
	entries, _ := fsys.ReadDir(parent) // the caller tries again
	if len(entries) == 0 || !strings.HasPrefix(entries[0].Name(), ".benchfs-attach-") {
		return false
	}

	v := volume.Unwrap(fsys)
	_, _ = v.Mutate(t.Context(), v.Cred(), &command.Rename{ // it may be too late
		Old:   command.At{Dir: posix.RootIno, Path: parent + "/planted"},
		New:   command.At{Dir: posix.RootIno, Path: parent + "/" + entries[0].Name()},
		Flags: command.RenameExchange,
	})
	return true
}
