package client

import (
	"errors"
	"fmt"
	"os"
	"path"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume"
)

var beforeReplace = failpoint.New("client.replace.before")

// SetReplicas replaces a regular file by a copy with another replication factor, and reports whether that was
// necessary. The copy has the same contents, holes, owner, mode, times and extended attributes, but a new inode number
// and ctime. The caller must own the file, and be allowed to read it and to write its directory. progress, if not nil,
// receives the size of each piece that has been copied.
//
// A client whose session has expired no longer counts as a writer, and its writes to a replaced file fail with ESTALE.
// If any other write could be lost, the file is left as it is, and the error wraps
//   - EBUSY if it is locked or open for writing, or was until a moment ago;
//   - EMLINK if it has several links;
//   - ECANCELED if it was opened for writing, changed, renamed or removed during the copy;
//   - EAGAIN if new files cannot have that factor because a target is down.
func (f *FS) SetReplicas(name string, replicas int, progress func(bytes int64)) (changed bool, err error) {
	changed, err = f.setReplicas(name, replicas, progress)
	return changed, pathError("change the replicas of", name, err)
}

func (f *FS) setReplicas(name string, replicas int, progress func(int64)) (bool, error) {
	at, err := parsePath(name)
	if err != nil {
		return false, err
	}

	// Copying the file is not a use of its data, so the access time stays.
	original, err := f.v.Open(f.ctx, f.cred, at, os.O_RDONLY|syscall.O_NOATIME, 0, 0)
	if err != nil {
		return false, err
	}
	defer original.Close()

	// The leader checks the owner, the links and the writers when it replaces the file. Checking them here too only
	// saves a useless copy.
	attr := original.OpenAttr()
	switch {
	case !attr.Mode.IsRegular() || replicas < 1 || replicas > MaxReplicas:
		return false, syscall.EINVAL
	case int(original.Layout().Replicas) == replicas:
		return false, nil
	case !f.cred.Owns(&attr):
		return false, syscall.EPERM
	case attr.Nlink > 1:
		return false, syscall.EMLINK
	case attr.Writing:
		return false, syscall.EBUSY
	}

	// The copy has no name until it is complete. If this process fails or dies before that, garbage collection
	// removes it.
	dir := command.At{Dir: attr.Parent}
	if attr.Parent == 0 { // the file has had several links
		dir = atRoot(path.Dir(name))
	}

	// Pinned is left out, because those slots are chosen for each file when it is created.
	old := original.Layout()
	layout := Layout{ChunkBytes: old.ChunkBytes, Replicas: uint8(replicas), LocalFirst: old.LocalFirst}
	copied, err := f.v.CreateTmpfile(f.ctx, f.cred, dir, layout)
	if err != nil {
		return false, err
	}
	defer copied.Close()

	// A new file can get another replication factor than requested while a target is down.
	if copied.Layout().Replicas != layout.Replicas {
		return false, syscall.EAGAIN
	}
	if err := f.copyData(copied, original, attr.Size, progress); err != nil {
		return false, err
	}

	// The original's chunks are deleted once it has been replaced, so the copy must survive a power failure by then.
	if err := copied.Sync(f.ctx); err != nil {
		return false, err
	}
	if err := beforeReplace.Pass(); err != nil {
		return false, err
	}

	// The version makes the leader refuse if the original has changed since we opened it.
	err = f.apply(&command.Replace{At: at, Ino: attr.Ino, Version: attr.Version, Copy: copied.Ino()})
	if errors.Is(err, syscall.EOPNOTSUPP) {
		// The bare errno would not tell the user that the cluster has yet to be upgraded.
		if reason := f.v.Cluster.View().RequireFeature(command.KindReplace.Feature()); reason != nil {
			return false, fmt.Errorf("%w: %w", err, reason)
		}
	}
	return err == nil, err
}

// copyData has the nodes copy the first size bytes of from, except its holes, to the empty file to.
func (f *FS) copyData(to, from *volume.Handle, size int64, progress func(int64)) error {
	for off := int64(0); off < size; {
		start, err := from.Seek(f.ctx, off, unix.SEEK_DATA)
		if errors.Is(err, syscall.ENXIO) { // the file ends with a hole, which no write would create
			return to.Truncate(f.ctx, size)
		} else if err != nil {
			return err
		}
		end, err := from.Seek(f.ctx, start, unix.SEEK_HOLE)
		if errors.Is(err, syscall.ENXIO) { // the data that was just found has been truncated
			return command.ErrCopyOutdated
		} else if err != nil {
			return err
		}

		for off = start; off < end; {
			n, err := from.CopyTo(f.ctx, to, off, off, end-off)
			if err != nil {
				return err
			}
			if n == 0 { // the file has been truncated since the seek
				return command.ErrCopyOutdated
			}
			off += n
			if progress != nil {
				progress(n)
			}
		}
	}
	return nil
}
