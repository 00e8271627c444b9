package s3

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// maxMarkerBytes is the size up to which an object can be a folder marker. Most markers are empty, but some
	// consoles store a word.
	maxMarkerBytes = 4096
	// hadoopSuffix ends the folder markers of Hadoop and EMR.
	hadoopSuffix = "_$folder$"
	// markerSamples is the number of possible folder markers in a batch after which the others count as what they seem.
	// It is more than the usual _SUCCESS or __init__.py, and few beside the keys of a page.
	markerSamples = 8
)

// directoryTypes are the content types of the folder markers of s3fs, Swift and others.
var directoryTypes = []string{"application/x-directory", "application/directory", "httpd/unix-directory"}

var (
	errHiddenPrefix = errors.New("an object has the same name as this prefix")
	errBadTarget    = errors.New("symbolic link without a valid target")
)

// objectAttrs is what a listing does not say about an object.
type objectAttrs struct {
	IsOurs    bool        // it has the metadata of BenchFS
	Mode      fs.FileMode // that of a directory for a folder marker
	Mtime     posix.Time
	LinkGroup string
	Target    string
}

func (o *object) mayBeMarker() bool {
	return !o.isPrefix() && (o.Size == 0 || o.Size <= maxMarkerBytes && strings.HasSuffix(o.Key, hadoopSuffix))
}

// inspect returns an object with its attributes.
func (b *Bucket) inspect(ctx context.Context, key string) (object, error) {
	info, err := b.head(ctx, key)
	if err != nil {
		return object{}, err
	}
	o := object{Key: key, ETag: info.ETag, Size: info.Size, Modified: info.LastModified}

	name, _ := b.options.ToListed(key[len(b.prefix):])
	e := b.newEntry(name, o)
	mediaType, _, _ := strings.Cut(info.ContentType, ";")
	if o.Size <= 0 && slices.Contains(directoryTypes, mediaType) { // the response may lack a length
		e.Mode = store.DefaultDirMode
	}
	decodeAttrs(&e, info.UserMetadata)

	o.Attrs = &objectAttrs{IsOurs: hasAttrs(info.UserMetadata), Mode: e.Mode, Mtime: e.Mtime, LinkGroup: e.LinkGroup}
	if e.IsSymlink() {
		err = b.Read(ctx, &e, store.Span{Len: e.Size}, func(_ int64, target []byte) error {
			o.Attrs.Target = string(target)
			return nil
		})
	}
	return o, err
}

// newEntry returns all that is known about an object, which it does not take for another program's folder marker.
func (b *Bucket) newEntry(name string, o object) store.Entry {
	// Only a listing has fractions of a second, and it must agree with a download.
	uploaded := posix.TimeOf(o.Modified.Truncate(time.Second))
	e := store.Entry{Path: name, Mode: store.DefaultFileMode, Size: o.Size, Mtime: uploaded, Version: o.ETag}
	if o.isPrefix() {
		e = store.NewImpliedDir(name)
	}
	if o.isSkipped {
		e.Mode |= fs.ModeIrregular
	}

	a := o.Attrs
	if a == nil || !a.IsOurs || a.Mode.IsDir() != e.Mode.IsDir() {
		return e
	}
	e.Implied = false
	e.Mode = a.Mode
	e.Mtime = a.Mtime
	e.LinkGroup = a.LinkGroup
	e.Target = a.Target
	e.Unsafe = b.findUnsafe(e.Mode)
	if e.IsSymlink() && (e.Target == "" || strings.Contains(e.Target, "\x00")) {
		e.Flaw = errBadTarget
	}
	return e
}

// dirReader turns the keys of one directory into entries, for attach, stage-in and restore alike.
type dirReader struct {
	bucket   *Bucket
	dir      string
	complete bool // it also finds the attributes that a download would reveal

	searchesAbove bool // it may use a manifest from outside the store; see listTops

	mark      *mark                        // nil until the first key
	manifests map[string]manifest.Manifest // by top, once they were worth loading
}

// read takes a batch from listBatches. After an error, another call continues with what is left.
func (r *dirReader) read(ctx context.Context, batch []object) ([]store.Entry, error) {
	options := &r.bucket.options
	if !options.FolderMarkers && !options.Drained {
		err := r.hideDeleted(ctx, batch)
		return r.convert(batch), err
	}

	marked, doubtful, err := r.choose(ctx, batch)
	if err != nil {
		return nil, err
	}
	r.applyManifests(ctx, marked)

	// Only its content type tells the marker of an empty directory from an empty file, of which a set of labels has
	// millions. So a few decide whether the others are worth a request each.
	samples := doubtful[:min(len(doubtful), markerSamples)]
	if err := examineAll(ctx, slices.Concat(marked, samples), r.examine); err != nil {
		return nil, err
	}
	isRevealing := func(o *object) bool { return o.Attrs != nil && (o.Attrs.IsOurs || o.Attrs.Mode.IsDir()) }
	if slices.ContainsFunc(samples, isRevealing) {
		if err := examineAll(ctx, doubtful, r.examine); err != nil {
			return nil, err
		}
	}
	if err := r.hideDeleted(ctx, batch); err != nil {
		return nil, err
	}
	return resolveClashes(r.convert(batch), options.FolderMarkers), nil
}

// choose returns the objects that BenchFS may have written, and the others that may be folder markers.
func (r *dirReader) choose(ctx context.Context, batch []object) (marked, doubtful []*object, err error) {
	b := r.bucket
	prefixes := map[string]bool{}
	for _, o := range batch {
		if o.isPrefix() {
			prefixes[o.Key] = true
		}
	}

	switch own := b.dirPrefix(r.dir); {
	case r.mark != nil || len(batch) == 0:
	case b.options.Drained: // a restore is exact even if the owner has removed a marker
		r.mark = &mark{isSet: true}
	case prefixes[own] || own == "": // see DirKey
		r.mark, err = b.readMark(ctx, r.dir)
		if err != nil {
			return nil, nil, err
		}
	default:
		r.mark = new(mark)
	}

	for i := range batch {
		o := &batch[i]
		name, visible := r.findName(o)
		switch {
		case !visible || !store.IsChild(r.dir, name): // a server might resolve ".." in a request
		case o.isSkipped:
		case o.isPrefix() && b.options.Drained: // a restore reads the marker when it enters the directory
		case o.Size == 0 && prefixes[o.Key+"/"]: // it is a folder marker, whatever its headers say
		case r.mark.covers(o) && (r.complete || o.isPrefix() || o.mayBeMarker()):
			marked = append(marked, o)
		case o.mayBeMarker():
			doubtful = append(doubtful, o)
		default:
			o.Attrs = nil // Find has them, but must agree with a listing
		}
	}
	return marked, doubtful, nil
}

// findName returns the path for which a key stands, and whether a listing shows it.
func (r *dirReader) findName(o *object) (name string, visible bool) {
	b := r.bucket
	stored := o.Key[len(b.prefix):]

	// The directory's own key is its marker. If it holds real data, it is listed with its final slash, so that the
	// caller reports it as invalid instead of dropping it.
	if o.isPrefix() && o.Key == b.dirPrefix(r.dir) {
		name, visible = b.options.ToListed(stored)
		return name, visible && o.Size > maxMarkerBytes
	}

	// The marker of a whole bucket looks like a subdirectory.
	if o.Key == b.DirKey(".") && r.mark != nil && r.mark.isSet {
		return "", false
	}
	return b.options.ToListed(strings.TrimSuffix(stored, "/"))
}

// examineAll calls examine concurrently for the objects whose attributes are unknown.
func examineAll(ctx context.Context, objects []*object, examine func(context.Context, *object) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(concurrentHeads)
	for _, o := range objects {
		if o.Attrs == nil {
			g.Go(func() error { return examine(ctx, o) })
		}
	}
	return g.Wait()
}

// examine sets the attributes of a listed object.
func (r *dirReader) examine(ctx context.Context, o *object) error {
	if err := r.bucket.examining.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.bucket.examining.Release(1)

	now, err := r.bucket.inspect(ctx, o.Key)
	if err == nil && !o.isPrefix() && now.ETag != o.ETag {
		err = store.ErrChanged
	}
	if err == nil {
		o.Attrs = now.Attrs

		// The server keeps no metadata, or a tool has copied the destination without it.
		if e := r.bucket.options.Manifest[o.Key[len(r.bucket.prefix):]]; !o.Attrs.IsOurs && o.hasBytesOf(e) {
			o.setAttrs(e)
		}
	}

	// Such an object counts as a plain file, whose download then reports the error under its name. A prefix need not
	// have a marker.
	if isUnreadable(err) && !r.bucket.options.Drained {
		return nil
	}
	return err
}

// convert returns an entry for each visible key. Several may have the same path.
func (r *dirReader) convert(batch []object) []store.Entry {
	entries := make([]store.Entry, 0, len(batch))
	for _, o := range batch {
		name, visible := r.findName(&o)
		if !visible || o.isDeleted {
			continue
		}

		// A file of a job may have any name.
		mayBeMarker := r.bucket.options.FolderMarkers && o.mayBeMarker() && (o.Attrs == nil || !o.Attrs.IsOurs)
		dir, isHadoop := strings.CutSuffix(name, hadoopSuffix)
		switch {
		case mayBeMarker && o.Key == r.bucket.dirPrefix(r.dir)+hadoopSuffix: // it marks this very directory
		case mayBeMarker && (isHadoop || o.Attrs != nil && o.Attrs.Mode.IsDir()):
			entries = append(entries, store.NewImpliedDir(dir))
		default:
			entries = append(entries, r.bucket.newEntry(name, o))
		}
	}
	return entries
}

// resolveClashes leaves one valid entry for each path. With folderMarkers, an empty object gives way to a directory.
// Any other hides it, so that finding a file takes only one request.
func resolveClashes(entries []store.Entry, folderMarkers bool) []store.Entry {
	dirs := map[string]store.Entry{}
	for _, e := range entries {
		if other, exists := dirs[e.Path]; e.Mode.IsDir() && (!exists || other.Implied) {
			dirs[e.Path] = e
		}
	}

	resolved := entries[:0]
	for _, e := range entries {
		dir, clashes := dirs[e.Path]
		if e.Mode.IsDir() || clashes && e.Size == 0 && folderMarkers {
			continue
		}
		if clashes {
			dir.Flaw = errHiddenPrefix
			dirs[e.Path] = dir
		}
		resolved = append(resolved, e)
	}

	for _, dir := range dirs {
		resolved = append(resolved, dir)
	}
	return resolved
}
