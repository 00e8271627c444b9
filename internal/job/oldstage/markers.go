package oldstage

import (
	"context"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sync/errgroup"
)

// maxMarkerBytes is the size up to which a key that ends with a slash is a folder marker. Some consoles store a word.
const maxMarkerBytes = 4096

// hadoopSuffix ends the folder markers of Hadoop and EMR.
const hadoopSuffix = "_$folder$"

// directoryTypes are the content types of the folder markers of s3fs, Swift and others.
var directoryTypes = []string{"application/x-directory", "application/directory", "httpd/unix-directory"}

// markerFilter finds the objects of one directory that stand for subdirectories although their keys do not end with
// a slash.
type markerFilter struct {
	dirs map[rawString]bool // the subdirectories so far
	held []entry            // possible markers, which may be listed before their directories
}

// hold reports whether it has kept e for release.
func (f *markerFilter) hold(e entry) bool {
	if e.Mode.IsDir() {
		f.dirs[e.Path] = true
		return false
	} else if e.Size > maxMarkerBytes || e.Size > 0 && !strings.HasSuffix(e.path(), hadoopSuffix) {
		return false
	}
	f.held = append(f.held, e)
	return true
}

// release returns the empty files and empty directories among the objects that it has kept.
func (f *markerFilter) release(ctx context.Context, b *bucket) (entries []entry) {
	var g errgroup.Group
	g.SetLimit(concurrentHeads)
	for i, e := range f.held {
		g.Go(func() error {
			name, isHadoop := strings.CutSuffix(e.path(), hadoopSuffix)
			if isHadoop || f.dirs[e.Path] || b.hasDirectoryType(ctx, e) {
				f.held[i] = entry{Path: rawString(name), Mode: fs.ModeDir | 0o755}
			}
			return nil
		})
	}
	_ = g.Wait() // no call fails
	for _, e := range f.held {
		if _, name := path.Split(e.path()); name == "" || f.dirs[e.Path] {
			continue
		}
		f.dirs[e.Path], entries = e.Mode.IsDir(), append(entries, e)
	}
	return entries
}

// hasDirectoryType leaves errors to the copy.
func (b *bucket) hasDirectoryType(ctx context.Context, e entry) bool {
	o, err := b.s3.StatObject(ctx, b.name, b.key(e), minio.StatObjectOptions{})
	mediaType, _, _ := strings.Cut(o.ContentType, ";")
	return err == nil && slices.Contains(directoryTypes, mediaType)
}
