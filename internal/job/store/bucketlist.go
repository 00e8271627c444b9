package store

import (
	"context"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// maxMarkerBytes is the size up to which an object can be a folder marker. It is a judgment: most markers are empty,
// but some consoles store a word.
const maxMarkerBytes = 4096

// hadoopSuffix ends the folder markers of Hadoop and EMR.
const hadoopSuffix = "_$folder$"

// directoryTypes are the content types of the folder markers of s3fs, Swift and others.
var directoryTypes = []string{"application/x-directory", "application/directory", "httpd/unix-directory"}

func (b *Bucket) hasObjects(ctx context.Context, prefix string) (bool, error) {
	for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: prefix, MaxKeys: 1}) {
		return o.Err == nil, o.Err
	}
	return false, ctx.Err()
}

// newListedFile returns what a listing says about an object.
func newListedFile(name string, o minio.ObjectInfo) Entry {
	return Entry{Path: name, Mode: defaultFileMode, Size: o.Size, Mtime: posix.TimeOf(o.LastModified), Version: o.ETag}
}

// List implements [Store]. Without [Options.Drained], all objects look like regular files with a default mode and the
// time of their upload. Directories are always implied.
func (b *Bucket) List(ctx context.Context, dir string, visit func([]Entry)) error {
	if b.options.Only != "" {
		return listOnly(ctx, b, b.options.Only, visit)
	}

	var page, candidates []Entry
	subdirs := map[string]bool{}
	prefix := b.dirPrefix(dir)
	for o := range b.s3.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: prefix}) {
		if o.Err != nil {
			return o.Err
		}
		stored, ok := strings.CutPrefix(o.Key, b.prefix)
		if !ok {
			return fmt.Errorf("listing has the unrelated key %q", o.Key)
		}

		// The directory's own key is its marker. If it holds real data, it is listed with its final slash, so that the
		// caller reports it as invalid instead of dropping it.
		isDir := false
		if o.Key != prefix {
			stored, isDir = strings.CutSuffix(stored, "/")
		} else if o.Size <= maxMarkerBytes {
			continue
		}

		name, visible := b.options.toListed(stored)
		switch {
		case !visible:
		case isDir:
			subdirs[name] = true
			page = append(page, NewImpliedDir(name))
		case b.options.FolderMarkers && mayBeMarker(o):
			// Its directory may come later in the listing, so the decision has to wait for the end.
			candidates = append(candidates, newListedFile(name, o))
		default:
			page = append(page, newListedFile(name, o))
		}

		if len(page) == filetree.PageEntries {
			if err := b.visitPage(ctx, page, visit); err != nil {
				return err
			}
			page = nil
		}
	}

	// The iterator ends silently when it is canceled, and the listing would then look complete.
	page = append(page, b.resolveMarkers(ctx, candidates, subdirs)...)
	if err := ctx.Err(); err != nil {
		return err
	}
	return b.visitPage(ctx, page, visit)
}

// visitPage first completes the files of a drained prefix, whose hard links must be known before any is copied.
func (b *Bucket) visitPage(ctx context.Context, page []Entry, visit func([]Entry)) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(concurrentHeads)
	for i := range page {
		if b.options.Drained {
			g.Go(func() error { return b.CheckUnchanged(ctx, &page[i]) })
		}
	}
	if err := g.Wait(); err != nil {
		return err
	}

	visit(page)
	return nil
}

func mayBeMarker(o minio.ObjectInfo) bool {
	return o.Size == 0 || o.Size <= maxMarkerBytes && strings.HasSuffix(o.Key, hadoopSuffix)
}

// resolveMarkers returns the files and directories for which the possible folder markers of one directory stand. It
// omits those in subdirs, which it extends.
func (b *Bucket) resolveMarkers(ctx context.Context, candidates []Entry, subdirs map[string]bool) []Entry {
	var g errgroup.Group
	g.SetLimit(concurrentHeads)
	for i, e := range candidates {
		if name, isHadoop := strings.CutSuffix(e.Path, hadoopSuffix); isHadoop || subdirs[name] {
			candidates[i] = NewImpliedDir(name)
			continue
		}
		g.Go(func() error {
			// After an error the object counts as a file, whose copy then reports the error under its name.
			if o, err := b.head(ctx, b.Key(e.Path)); err == nil {
				candidates[i] = classifyEmpty(e, o)
			}
			return nil
		})
	}
	_ = g.Wait() // no call fails

	var entries []Entry
	for _, e := range candidates {
		if _, name := path.Split(e.Path); name != "" && !subdirs[e.Path] {
			subdirs[e.Path] = e.Mode.IsDir()
			entries = append(entries, e)
		}
	}
	return entries
}

// classifyEmpty gives the listed entry of an empty object the type that its headers show.
func classifyEmpty(listed Entry, o minio.ObjectInfo) Entry {
	mediaType, _, _ := strings.Cut(o.ContentType, ";")
	if slices.Contains(directoryTypes, mediaType) {
		return NewImpliedDir(listed.Path)
	}

	decoded := listed
	decodeAttrs(&decoded, o.UserMetadata)
	if decoded.IsSpecial() {
		return decoded
	}
	return listed
}

// Find returns the entry that a listing with [Options.FolderMarkers] would have for a file or directory.
func (b *Bucket) Find(ctx context.Context, name string) (Entry, error) {
	o, headErr := b.head(ctx, b.Key(name))
	if headErr != nil && !IsMissing(headErr) {
		return Entry{}, headErr
	}
	if headErr == nil && o.Size != 0 {
		return newListedFile(name, o), nil
	}

	isDir, err := b.hasObjects(ctx, b.dirPrefix(name))
	switch {
	case err != nil:
		return Entry{}, err
	case isDir:
		return NewImpliedDir(name), nil
	case headErr != nil:
		return Entry{}, headErr
	}
	return classifyEmpty(newListedFile(name, o), o), nil
}
