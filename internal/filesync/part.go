package filesync

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"io/fs"
	"os"
	"path"
	"time"
)

// partBytes is the size from which on a file that was copied in part is not copied from its beginning again.
var partBytes int64 = 64 << 20

const partPrefix = ".benchfs-part-"

// partName returns the name that a part of the file name has until it is whole.
func partName(name string) string {
	h := fnv.New64a()
	_, _ = io.WriteString(h, name) // never fails
	return fmt.Sprintf("%s%016x", partPrefix, h.Sum64())
}

// part is a draft under a name of its own, which an interrupted run leaves for the next one. What is in it already is compared and
// not written again.
type part struct {
	File
	sync *Syncer
	ctx  context.Context
	size int64  // when it was opened
	dst  string // the file that it becomes
}

// part continues or begins the copy of a large file that info describes.
func (s *Syncer) part(ctx context.Context, info fs.FileInfo) func(string, fs.FileMode) (Draft, error) {
	return func(dst string, _ fs.FileMode) (Draft, error) {
		f, err := s.To.OpenFile(Join(path.Dir(dst), partName(path.Base(dst))), os.O_RDWR|os.O_CREATE, 0o600)
		if err != nil {
			return nil, err
		}
		there, err := f.Stat()
		if err == nil && sparse(info) && there.Size() > 0 { // nobody would write to what is a hole by now
			err = f.Truncate(0)
		}
		if err != nil {
			_ = f.Close()
			return nil, err
		}
		return &part{f, s, ctx, there.Size(), dst}, nil
	}
}

// WriteAt implements [io.WriterAt].
func (p *part) WriteAt(b []byte, off int64) (int, error) {
	if off+int64(len(b)) <= p.size {
		buf := p.sync.buffer()
		defer p.sync.buffers.Put(buf)
		if n, _ := p.ReadAt(buf[:len(b)], off); bytes.Equal(buf[:n], b) {
			p.sync.Kept.Add(int64(n))
			return n, nil
		}
	}
	return p.File.WriteAt(b, off)
}

// Commit implements [Draft]. The content would survive a loss of power before an old one is gone.
func (p *part) Commit(mode fs.FileMode, mtime time.Time) error {
	err := errors.Join(p.Sync(), p.Close())
	if err == nil {
		err = dress(p.sync.To, p.Name(), mode, mtime)
	}
	if err == nil {
		err = p.sync.To.Rename(p.Name(), p.dst)
	}
	return err
}

// Discard implements [Draft].
func (p *part) Discard() {
	_ = p.Close()
	if p.ctx.Err() == nil {
		discard(p.sync.To, p.Name())
	}
}
