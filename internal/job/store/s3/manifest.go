package s3

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// MaxExamined is the number of objects that a listing examines in one round trip, so that a manifest saves no time.
	MaxExamined = concurrentHeads

	// maxManifestBytes limits the memory that a listing spends on saving requests. It is about a million entries.
	maxManifestBytes = 256 << 20
)

// manifestReader reads the manifest of the destination whose keys start with top.
type manifestReader struct {
	bucket *Bucket
	top    string
	files  []manifest.File // if not nil, the result of the next List
}

// ListManifest returns the files of the manifest in this store's work area.
func (b *Bucket) ListManifest(ctx context.Context) ([]manifest.File, error) {
	return (&manifestReader{bucket: b, top: b.prefix}).List(ctx)
}

// List implements [manifest.Reader].
func (r *manifestReader) List(ctx context.Context) ([]manifest.File, error) {
	files := r.files
	if files != nil {
		r.files = nil
		return files, nil
	}

	options := minio.ListObjectsOptions{Prefix: r.top + store.WorkDir + "/" + manifest.FilePrefix}
	for o := range r.bucket.s3.ListObjectsIter(ctx, r.bucket.name, options) {
		if o.Err != nil {
			return nil, o.Err
		}
		files = append(files, manifest.File{
			Name: path.Base(o.Key), Size: o.Size, Mtime: posix.TimeOf(o.LastModified), IsDeleted: o.Size == 0,
		})
	}
	return files, ctx.Err() // the iterator ends silently when canceled
}

// Read implements [manifest.Reader].
func (r *manifestReader) Read(ctx context.Context, name string) ([]byte, error) {
	body, _, _, err := r.bucket.s3.GetObject(ctx, r.bucket.name, r.top+store.WorkDir+"/"+name, minio.GetObjectOptions{})
	if store.IsMissing(err) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	defer body.Close()

	return io.ReadAll(io.LimitReader(body, maxManifestBytes))
}

// manifestCache has the manifest that a bucket's listings have used last, since most directories share one.
type manifestCache struct {
	mu   sync.Mutex
	key  string // its top and its files
	load func() (manifest.Manifest, error)
}

// loadManifest returns nothing after any failure, or if reading would take over maxRequests. That costs only requests.
func (b *Bucket) loadManifest(ctx context.Context, top string, maxRequests int) manifest.Manifest {
	r := &manifestReader{bucket: b, top: top}
	files, err := r.List(ctx)
	var size int64
	for _, f := range files {
		size += f.Size
	}
	if err != nil || len(files) == 0 || len(files) > maxRequests || size > maxManifestBytes {
		return nil
	}
	r.files = files

	c := &b.manifests
	c.mu.Lock()
	if key := fmt.Sprint(top, files); c.key != key {
		c.key = key
		c.load = sync.OnceValues(func() (manifest.Manifest, error) {
			return manifest.Read(ctx, r, manifest.Drained, manifest.StagedOut)
		})
	}
	load := c.load
	c.mu.Unlock()

	m, err := load()
	if err != nil {
		c.mu.Lock()
		c.key = ""
		c.mu.Unlock()
	}
	return m
}

// applyManifests sets the attributes of those objects that a manifest knows, which saves a request for each.
func (r *dirReader) applyManifests(ctx context.Context, objects []*object) {
	b := r.bucket
	objects = slices.DeleteFunc(slices.Clone(objects), (*object).isPrefix)
	objects = b.applyManifest(b.options.Manifest, b.prefix, objects)
	if len(objects) == 0 {
		return
	}

	for _, top := range r.listTops() {
		m, isLoaded := r.manifests[top]
		if !isLoaded && len(objects) > MaxExamined {
			m = b.loadManifest(ctx, top, len(objects))
			if r.manifests == nil {
				r.manifests = map[string]manifest.Manifest{}
			}
			r.manifests[top] = m
		}
		objects = b.applyManifest(m, top, objects)
	}
}

// listTops returns the prefixes of the destinations that may have written the directory, the most likely first.
func (r *dirReader) listTops() (tops []string) {
	// It may have been any ancestor, also one above this store. But users who cannot change this store may be able to
	// write up there. So the directory's marker, which they cannot forge, must name that top. A restore also takes hard
	// links and setuid bits from a manifest, so it does not look above at all.
	b := r.bucket
	for top := b.dirPrefix(r.dir); ; top, _ = path.Split(strings.TrimSuffix(top, "/")) {
		switch {
		case r.searchesAbove && r.mark.top == b.identifyTop(top):
			tops = slices.Insert(tops, 0, top)
		case len(top) > len(b.prefix), top == b.prefix && b.options.Manifest == nil:
			tops = append(tops, top)
		}
		if top == "" {
			return tops
		}
	}
}

// applyManifest returns the objects that m does not know. It reuses the slice.
func (b *Bucket) applyManifest(m manifest.Manifest, top string, objects []*object) []*object {
	return slices.DeleteFunc(objects, func(o *object) bool {
		// The ETag is not enough: the same bytes may have been uploaded again with other attributes. Amazon's times
		// have whole seconds, so an object from the same second as its entry is in doubt too.
		e := m[o.Key[len(top):]]
		if !o.hasBytesOf(e) || posix.TimeOf(o.Modified) >= e.Recorded {
			return false
		}

		// From outside the store, a symlink counts only if its ETag shows that the object holds that target.
		if len(top) < len(b.prefix) && e.Mode&fs.ModeSymlink != 0 && newPayload([]byte(e.Target)).hexSum() != o.ETag {
			return false
		}
		o.setAttrs(e)
		return true
	})
}

func (o *object) hasBytesOf(e manifest.Entry) bool {
	return e.Version != "" && e.Version == o.ETag && !e.Mode.IsDir() && fitsType(e.Mode.Type(), o.Size, o.ETag)
}

func (o *object) setAttrs(e manifest.Entry) {
	o.Attrs = &objectAttrs{IsOurs: true, Mode: e.Mode, Mtime: e.Mtime, LinkGroup: e.LinkGroup, Target: e.Target}
}
