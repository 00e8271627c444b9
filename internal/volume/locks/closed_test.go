package locks

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// The kernel may report the release of a file long after its last close has returned. A real kernel is rarely that
// late, so this one reports the release only when the barrier demands it.
func TestLockOfClosedFileEndsBeforeConflictIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		file := openFile(1)
		f.SetBarrier(func(context.Context, posix.Ino, bool) error {
			f.Release(file)
			return nil
		})
		flock := writeLock
		flock.Flock = true
		if err := f.Acquire(t.Context(), file, flock); err != nil {
			t.Fatal(err)
		}
		if err := f.awaitReleases(t.Context(), file.Ino(), true); err != nil || !f.MayHold(file.Ino()) {
			t.Fatalf("the lock of an open file has ended: %v", err)
		}

		const process = 9
		if err := f.CloseDescriptor(t.Context(), file, process); err != nil {
			t.Fatal(err)
		}
		if err := f.awaitReleases(t.Context(), file.Ino(), true); err != nil || f.MayHold(file.Ino()) {
			t.Errorf("the lock of a closed file is still held: %v", err)
		}
	})
}
