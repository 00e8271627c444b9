package publish

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"maps"
	"math"
	"os"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
)

// blockBytes is the size of reads and writes. It is Lustre's default stripe and the usual limit of an NFS request.
const blockBytes = 1 << 20

func (tr *tree) linkOrCopy(ctx context.Context, from *entry, to string) error {
	if err := tr.link(from.Path, to); !cannotLink(err) {
		return err
	}

	return tr.copyNode(ctx, from, to)
}

func (tr *tree) duplicate(ctx context.Context, t *txn, files []*duplication) error {
	// The staging directory is the caller's to sync. A set gets the directories of its files.
	dirs := map[string]bool{}
	for _, c := range files {
		for dir := path.Dir(c.to); t != nil && !dirs[dir]; dir = path.Dir(dir) {
			dirs[dir] = true
			if !strings.HasPrefix(path.Dir(dir), setPrefix) {
				break
			}
		}
	}
	sorted := slices.Sorted(maps.Keys(dirs))
	for _, dir := range sorted {
		if !isInArea(dir) {
			continue
		}
		if err := ignoreExisting(tr.mkdir(dir, 0o700)); err != nil {
			return err
		}
	}

	err := forEach(ctx, len(files), func(i int) error { return tr.duplicateFile(ctx, files[i]) })
	if err != nil {
		return err
	}
	return forEach(ctx, len(sorted), func(i int) error { return ignoreDenied(tr.syncDir(sorted[i])) })
}

func (tr *tree) duplicateFile(ctx context.Context, c *duplication) error {
	create := func(name string) error {
		if !c.mustCopy {
			if err := tr.link(c.from.Path, name); !cannotLink(err) {
				return err
			}
		}
		if c.from.Mode.IsRegular() && c.from.Mode&0o400 == 0 && strings.HasPrefix(name, setPrefix) {
			return tr.copyUnreadable(ctx, c.from, name)
		}
		return tr.copyNode(ctx, c.from, name)
	}

	// An interrupted attempt may have left a part of a copy. Outside the work area, that must not have the final name.
	var err error
	if !isInArea(c.to) {
		err = tr.replace(c.to, create)
	} else if err = create(c.to); errors.Is(err, fs.ErrExist) && tr.unlink(c.to) == nil {
		err = create(c.to)
	}
	if store.IsDenied(err) || store.IsMissing(err) || errors.Is(err, io.EOF) {
		return nil // that must not block all recovery
	} else if err != nil {
		// The owner may have put another kind of file there, which cannot be read in the way that was chosen.
		if now, _ := tr.stat(ctx, c.from.Path); now != nil && now.Mode.Type() != c.from.Mode.Type() {
			return nil
		}
		return err
	}

	c.version = c.from.version
	return nil
}

// copyUnreadable keeps an old version whose mode denies reading it. The record has that mode, for a recovery that finds
// the file readable.
func (tr *tree) copyUnreadable(ctx context.Context, from *entry, to string) error {
	tr.unlocking.Lock() // its other links may be copied at the same time
	defer tr.unlocking.Unlock()

	if err := tr.chmod(from.Path, from.Mode|0o400); err != nil {
		return err
	}
	err := tr.copyNode(ctx, from, to)
	return errors.Join(err, tr.chmod(from.Path, from.Mode), tr.syncDir(path.Dir(from.Path)))
}

func (tr *tree) openRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	if length == wholeFile {
		return tr.open(name, unix.O_RDONLY)
	}

	f, err := tr.openSource(ctx, name)
	if err != nil {
		return nil, err
	}

	return struct {
		io.Reader
		io.Closer
	}{bufio.NewReaderSize(io.NewSectionReader(f, off, length), int(min(length, blockBytes))), f}, nil
}

// copyNode copies a file of any type, with its mode and mtime.
func (tr *tree) copyNode(ctx context.Context, from *entry, to string) (err error) {
	var target string
	if from.IsSymlink() {
		target, err = tr.readLink(from.Path)
		if err != nil {
			return err
		}
	}

	if from.Mode.IsRegular() {
		err = tr.assemble(ctx, to, from, nil, from.Size)
	} else {
		err = tr.createNode(to, from.Mode, []byte(target))
	}
	if err != nil {
		return err
	}

	_, err = tr.updateAttrs(ctx, to, from.SafeMode(), from.Mtime)
	return err
}

// overlay returns the ascending extents of a file of the given size that has patches on top of a base.
func overlay(base *entry, patches []extent, size int64) []extent {
	all := append(extent{Len: min(base.Size, size), Source: base.Path}.subtract(patches), patches...)
	slices.SortFunc(all, func(a, b extent) int { return cmp.Compare(a.Off, b.Off) })
	return all
}

// assemble creates a durable file from a base and patches.
func (tr *tree) assemble(ctx context.Context, name string, base *entry, patches []extent, size int64) error {
	return tr.createFile(name, func(f *os.File) error {
		return tr.writeExtents(ctx, f, overlay(base, patches, size), size, ctx.Err)
	})
}

// writeExtents copies extents into f, sets its size and syncs it. It calls check before each write.
func (tr *tree) writeExtents(ctx context.Context, f *os.File, extents []extent, size int64, check func() error) error {
	for _, x := range extents {
		err := tr.scanExtent(ctx, x, f, func(off int64, block []byte) error {
			if err := check(); err != nil {
				return err
			}

			return tr.writeAt(f, block, off)
		})
		if err != nil {
			return err
		}
	}

	reached, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	if reached != size {
		if err := tr.truncate(f, size); err != nil {
			return err
		}
	}
	return tr.syncFile(f)
}

// scanExtent passes the contents of x to visit, with their offsets in target. It skips what is a hole in both. A nil
// target counts as empty.
func (tr *tree) scanExtent(ctx context.Context, x extent, target *os.File, visit func(int64, []byte) error) error {
	src, err := tr.openSource(ctx, x.Source)
	if err != nil {
		return err
	}
	defer src.Close()

	buf := make([]byte, min(blockBytes, x.Len))
	for ctx.Err() == nil {
		hole := measureHole(src, x.SourceOff)
		if hole > 0 && target != nil {
			hole = min(hole, measureHole(target, x.Off))
		}
		if hole >= x.Len {
			return nil
		}
		x = x.clip(x.Off+hole, x.end())

		block := buf[:min(blockBytes, x.Len)]
		if _, err := src.ReadAt(block, x.SourceOff); err != nil {
			return err
		}
		if err := visit(x.Off, block); err != nil {
			return err
		}
		x = x.clip(x.Off+int64(len(block)), x.end())
	}
	return ctx.Err()
}

// openSource also opens a file of the work area whose mode denies that.
func (tr *tree) openSource(ctx context.Context, name string) (*os.File, error) {
	f, err := tr.open(name, unix.O_RDONLY)
	if !store.IsDenied(err) || !isInArea(name) {
		return f, err
	}

	tr.unlocking.Lock()
	defer tr.unlocking.Unlock()

	e, err := tr.statExisting(ctx, name)
	if err != nil {
		return nil, err
	}
	if err := tr.chmod(name, e.Mode|0o400); err != nil {
		return nil, err
	}

	f, err = tr.open(name, unix.O_RDONLY)
	if err := errors.Join(err, tr.chmod(name, e.Mode)); err != nil {
		_ = f.Close() // it may be nil
		return nil, err
	}
	return f, nil
}

// measureHole returns how many bytes from off on are known to be in a hole or beyond the end.
func measureHole(f *os.File, off int64) int64 {
	data, err := f.Seek(off, unix.SEEK_DATA)
	if errors.Is(err, unix.ENXIO) {
		return math.MaxInt64
	}
	return max(data-off, 0) // data is 0 if the file system cannot tell
}

// readPadded returns n bytes from off on, with zeros beyond the end.
func readPadded(f *os.File, off int64, n int) ([]byte, error) {
	buf := make([]byte, n)
	if _, err := f.ReadAt(buf, off); err != nil && err != io.EOF {
		return nil, err
	}
	return buf, nil
}

// areEqual reports whether two files are known to have the same contents.
func (tr *tree) areEqual(ctx context.Context, slot, found *entry) bool {
	switch {
	case slot.Mode.Type() != found.Mode.Type() || slot.Size != found.Size:
		return false
	case slot.IsSymlink():
		ours, _ := tr.readLink(slot.Path)
		theirs, err := tr.readLink(found.Path)
		return err == nil && ours == theirs
	case slot.Size == 0 || slot.isSameFile(found):
		return true
	case slot.Mode&0o400 == 0:
		// It cannot be read. A step that was interrupted after a copy to another mount must still know its own work.
		return slot.attrs() == found.attrs()
	}

	f, err := tr.open(found.Path, unix.O_RDONLY)
	if err != nil {
		return false
	}
	defer f.Close()

	err = tr.scanExtent(ctx, extent{Len: slot.Size, Source: slot.Path}, f, func(off int64, ours []byte) error {
		theirs, err := readPadded(f, off, len(ours))
		if !bytes.Equal(ours, theirs) {
			return errDiffers
		}
		return err
	})
	return err == nil
}
