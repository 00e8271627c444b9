package stage

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A drain moves, replaces and removes whole directories. Where the destination cannot do that in one step, it leaves
// these traces, from which [repair] completes or undoes the operation.
const (
	// guardName is the object that marks a prefix as partial.
	guardName = ".benchfs-partial"
	// previousSuffix ends the name of a directory that is valid for as long as its successor is not.
	previousSuffix = ".benchfs-previous"
)

var (
	beforeRemove = failpoint.New("stage.remove.before")
	failExchange = failpoint.New("stage.exchange.unsupported")
)

func previousPath(name string) string {
	return path.Join(path.Dir(name), "."+path.Base(name)+previousSuffix)
}

func (t *tree) removeFile(_ context.Context, name string) error {
	if err := beforeRemove.Pass(); err != nil {
		return err
	} else if err := t.fs.Remove(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

func (t *tree) saveFile(_ context.Context, e entry, to string) error {
	return t.fs.Rename(e.path(), to)
}

func (t *tree) moveDir(_ context.Context, from, to string) error { return t.fs.Rename(from, to) }

func (t *tree) removeDir(_ context.Context, name string) error {
	root, temp := t.fs.(confinedFS).Root, newTempPath(name, entry{})
	if err := root.Rename(name, temp); err != nil {
		return err
	} else if err := beforeRemove.Pass(); err != nil {
		return err
	} else if err := root.RemoveAll(temp); !errors.Is(err, fs.ErrPermission) {
		return err
	}
	_ = fs.WalkDir(root.FS(), temp, func(name string, e fs.DirEntry, _ error) error {
		if e != nil && e.IsDir() { // the job has made its checkpoint read-only
			_ = root.Chmod(name, 0o700)
		}
		return nil
	})
	return root.RemoveAll(temp)
}

// swapDirs renames a directory over its sibling, and returns where that is now.
func (t *tree) swapDirs(from, to string) (old string, _ error) {
	parent, err := t.fs.(confinedFS).Root.OpenFile(path.Dir(to), os.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return "", err
	}
	defer parent.Close()
	fd := int(parent.Fd())
	if failExchange.Pass() == nil &&
		unix.Renameat2(fd, path.Base(from), fd, path.Base(to), unix.RENAME_EXCHANGE) == nil {
		return from, nil
	} else if err := t.fs.Rename(to, previousPath(to)); err != nil { // NFS and Lustre cannot exchange
		return "", err
	} else if err := t.fs.Rename(from, to); err != nil {
		return "", err
	}
	return previousPath(to), nil
}

func (b *bucket) removeFile(ctx context.Context, name string) error {
	if err := beforeRemove.Pass(); err != nil {
		return err
	}
	return b.s3.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{})
}

// maxCopyBytes is the largest object that S3 copies with one request.
const maxCopyBytes = 5 << 30

func (b *bucket) saveFile(ctx context.Context, e entry, to string) (err error) {
	src := minio.CopySrcOptions{Bucket: b.name, Object: b.key(e)}
	if dst := (minio.CopyDestOptions{Bucket: b.name, Object: b.prefix + to}); e.Size <= maxCopyBytes {
		_, err = b.s3.Client.CopyObject(ctx, dst, src)
	} else {
		_, err = b.s3.ComposeObject(ctx, dst, src)
	}
	return err
}

func (b *bucket) placeGuard(ctx context.Context, dir string) error {
	opts := minio.PutObjectOptions{DisableContentSha256: true}
	_, err := b.s3.PutObject(ctx, b.name, b.prefix+path.Join(dir, guardName), bytes.NewReader(nil), 0, "", "", opts)
	return err
}

// listObjects returns all below dir except its guard, newest first.
func (b *bucket) listObjects(ctx context.Context, dir string) (all []entry, _ error) {
	opts := minio.ListObjectsOptions{Prefix: b.prefix + dir + "/", Recursive: true}
	for o := range b.s3.ListObjectsIter(ctx, b.name, opts) {
		if name := strings.TrimPrefix(o.Key, b.prefix); o.Err != nil {
			return nil, o.Err
		} else if name != path.Join(dir, guardName) {
			all = append(all, entry{Path: rawString(name), Size: o.Size, Mtime: posix.TimeOf(o.LastModified)})
		}
	}
	sortNewestFirst(all)
	return all, ctx.Err()
}

// sortNewestFirst puts markers before their shards. Where times are too coarse, those are larger.
func sortNewestFirst(files []entry) {
	slices.SortFunc(files, func(a, b entry) int {
		return cmp.Or(cmp.Compare(b.Mtime, a.Mtime), cmp.Compare(a.Size, b.Size))
	})
}

// visitInOrder calls f for one file after another, except that those of a series go together.
func visitInOrder(files []entry, f func(entry) error) error {
	var g errgroup.Group
	g.SetLimit(concurrentHeads)
	for i, e := range files {
		if i > 0 && findSeries(e.path()) != findSeries(files[i-1].path()) && g.Wait() != nil {
			break
		}
		g.Go(func() error { return f(e) })
	}
	return g.Wait()
}

// withGuard applies f to the files while dir is marked as partial.
func (b *bucket) withGuard(ctx context.Context, dir string, files []entry, f func(entry) error) error {
	if err := b.placeGuard(ctx, dir); err != nil {
		return err
	} else if err := visitInOrder(files, f); err != nil {
		return err
	}
	return b.removeFile(ctx, path.Join(dir, guardName))
}

func (b *bucket) moveDir(ctx context.Context, from, to string) error {
	files, err := b.listObjects(ctx, from)
	if slices.Reverse(files); err == nil {
		err = b.withGuard(ctx, to, files, func(e entry) error {
			return b.saveFile(ctx, e, to+strings.TrimPrefix(e.path(), from))
		})
	}
	if err != nil {
		return err
	}
	return b.removeDir(ctx, from)
}

func (b *bucket) removeDir(ctx context.Context, name string) error {
	files, err := b.listObjects(ctx, name)
	if err != nil {
		return err
	}
	return b.withGuard(ctx, name, files, func(e entry) error { return b.removeFile(ctx, e.path()) })
}

// abortUploads ignores errors, since a user may lack the permission to list uploads.
func (b *bucket) abortUploads(ctx context.Context) {
	for u := range b.s3.ListIncompleteUploads(ctx, b.name, b.prefix, true) {
		b.discard(entry{Path: rawString(strings.TrimPrefix(u.Key, b.prefix))}, u.UploadID)
	}
}

// repair removes what an interrupted drain has left at its destination, and brings back the directories that it was
// replacing.
func repair(ctx context.Context, dst store) error {
	if b, ok := dst.(*bucket); ok {
		b.abortUploads(ctx)
	}
	_, err := repairDir(ctx, dst, ".", filetree.NewPool(concurrentDirs))
	return err
}

func repairDir(ctx context.Context, dst store, dir string, limit filetree.Pool) (remains bool, _ error) {
	var entries []entry
	if err := dst.list(ctx, dir, func(page []entry) { entries = append(entries, page...) }); err != nil {
		if errors.Is(err, fs.ErrPermission) && dir != "." { // not the drain's
			return true, nil
		}
		return true, err
	}
	if dir != "." && slices.ContainsFunc(entries, func(e entry) bool { return e.name() == guardName }) {
		return false, dst.removeDir(ctx, dir)
	}
	var g errgroup.Group
	valid := make([]bool, len(entries))
	for i, e := range entries {
		limit.Go(&g, func() (err error) {
			switch {
			case !isChild(dir, e.path()):
			case isTemp(e.path()) && e.Mode.IsDir():
				err = dst.removeDir(ctx, e.path())
			case isTemp(e.path()):
				err = dst.removeFile(ctx, e.path())
			case e.Mode.IsDir():
				valid[i], err = repairDir(ctx, dst, e.path(), limit)
			default:
				valid[i] = true
			}
			return err
		})
	}
	err := g.Wait()
	for i, e := range entries {
		name := path.Join(dir, strings.TrimSuffix(strings.TrimPrefix(e.name(), "."), previousSuffix))
		if err != nil || !valid[i] || !e.Mode.IsDir() || previousPath(name) != e.path() {
			continue
		}
		if j := slices.IndexFunc(entries, func(e entry) bool { return e.path() == name }); j >= 0 && valid[j] {
			err = dst.removeDir(ctx, e.path())
		} else {
			err = dst.moveDir(ctx, e.path(), name)
		}
	}
	return true, err
}
