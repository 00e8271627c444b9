package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/tsdb"
	"go.uber.org/zap"
)

// archive is storage that speaks S3 and gets a copy of every block, in the files that it has here. A block is there when its meta.json is,
// which comes last. It stays when it is too old for the store, and goes when one that was made of it is there.
type archive struct {
	client         *minio.Client
	bucket, prefix string
	there          map[ulid.ULID]bool // nil until the bucket was looked at
	fresh          []tsdb.BlockMeta   // of blocks that are there, perhaps still beside those they were made of
	blocks         *prometheus.CounterVec
}

const (
	metaFile     = "meta.json"
	archivePause = time.Second // between two looks for new blocks
	archivePart  = 16 << 20    // bytes of a file that are in memory
)

// newArchive returns the archive at an address as https://HOST/BUCKET/PREFIX. Who is to use it stands where programs for S3 look for that:
// in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, in ~/.aws/credentials, or in the role of the machine.
func newArchive(addr string) (*archive, error) {
	u, err := url.Parse(addr)
	if err != nil {
		return nil, err
	}
	bucket, prefix, _ := strings.Cut(strings.Trim(u.Path, "/"), "/")
	if bucket == "" || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
		return nil, fmt.Errorf("%q is not https://HOST/BUCKET", addr)
	}
	client, err := minio.New(u.Host, &minio.Options{
		Secure: u.Scheme == "https", Region: os.Getenv("AWS_REGION"),
		Creds: credentials.NewChainCredentials([]credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}, &credentials.IAM{}}),
	})
	return &archive{client: client, bucket: bucket, prefix: prefix, blocks: prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "benchfs_metrics_archive_blocks_total", Help: "Blocks by what became of their copies in the archive: stored, or failed and to be tried again.",
	}, []string{"code"})}, err
}

// archiveBlocks copies blocks to the archive, until the store closes.
func (s *Store) archiveBlocks() {
	pause := archivePause
	for {
		select {
		case <-time.After(pause):
		case <-s.closing.Done():
			return
		}
		if err := s.archiveNew(s.closing); err == nil {
			pause = archivePause
		} else if s.closing.Err() == nil {
			s.archive.blocks.WithLabelValues("failed").Inc()
			s.log.Warn("metrics not archived, to be tried again", zap.Error(err))
			pause = min(2*pause, time.Minute)
		}
	}
}

// archiveNew copies the blocks that the archive lacks.
func (s *Store) archiveNew(ctx context.Context) (err error) {
	a := s.archive
	if a.there == nil {
		if a.there, err = a.list(ctx); err != nil {
			return fmt.Errorf("list %s: %w", a.bucket, err)
		}
	}
	for _, b := range s.db.Blocks() {
		meta := b.Meta()
		if a.there[meta.ULID] {
			continue
		}
		// Links, so that the block can be merged with others meanwhile.
		links := filepath.Join(s.cfg.Blocks, "archiving")
		if err := errors.Join(os.RemoveAll(links), b.Snapshot(links)); err != nil {
			return err
		}
		err := a.put(ctx, links, meta.ULID)
		if err = errors.Join(err, os.RemoveAll(links)); err != nil {
			return fmt.Errorf("copy block %s: %w", meta.ULID, err)
		}
		a.there[meta.ULID] = true
		a.blocks.WithLabelValues("stored").Inc()
		a.fresh = append(a.fresh, meta)
	}
	for ; len(a.fresh) > 0; a.fresh = a.fresh[1:] { // last, so that a bucket that lets nothing be removed gets all blocks
		if err := a.replace(ctx, &a.fresh[0]); err != nil {
			return fmt.Errorf("remove what block %s was made of: %w", a.fresh[0].ULID, err)
		}
	}
	return nil
}

func (a *archive) key(name string) string { return path.Join(a.prefix, name) }

// list returns the blocks that are there as a whole.
func (a *archive) list(ctx context.Context) (map[ulid.ULID]bool, error) {
	there := map[ulid.ULID]bool{}
	for o := range a.client.ListObjects(ctx, a.bucket, minio.ListObjectsOptions{Prefix: a.key("") + "/", Recursive: true}) {
		if o.Err != nil {
			return nil, o.Err
		}
		if dir, file := path.Split(o.Key); file == metaFile {
			if id, err := ulid.ParseStrict(path.Base(dir)); err == nil {
				there[id] = true
			}
		}
	}
	return there, nil
}

// put copies the files of a block, which lies in dir.
func (a *archive) put(ctx context.Context, dir string, id ulid.ULID) error {
	var files []string
	err := filepath.WalkDir(filepath.Join(dir, id.String()), func(name string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && d.Name() != metaFile {
			files = append(files, name)
		}
		return err
	})
	if err != nil {
		return err
	}
	for _, file := range append(files, filepath.Join(dir, id.String(), metaFile)) {
		name, err := filepath.Rel(dir, file)
		if err != nil {
			return err
		}
		if _, err := a.client.FPutObject(ctx, a.bucket, a.key(filepath.ToSlash(name)), file, minio.PutObjectOptions{PartSize: archivePart}); err != nil {
			return err
		}
	}
	return nil
}

// replace removes the blocks whose samples are all in a new one.
func (a *archive) replace(ctx context.Context, by *tsdb.BlockMeta) error {
	if len(by.Compaction.Parents) == 0 {
		return nil
	}
	for id := range a.there {
		if id == by.ULID {
			continue
		}
		old, err := a.meta(ctx, id)
		if err != nil && minio.ToErrorResponse(err).Code != "NoSuchKey" { // or else it is half removed
			return err
		} else if err == nil && !madeOf(by, old) {
			continue
		}
		if err := a.remove(ctx, id); err != nil {
			return err
		}
		delete(a.there, id)
	}
	return nil
}

// madeOf reports whether a block was made of an old one, at once or in several steps.
func madeOf(b, old *tsdb.BlockMeta) bool {
	if slices.ContainsFunc(b.Compaction.Parents, func(p tsdb.BlockDesc) bool { return p.ULID == old.ULID }) {
		return true
	}
	return old.Compaction.Level < b.Compaction.Level &&
		all(old.Compaction.Sources, func(source ulid.ULID) bool { return slices.Contains(b.Compaction.Sources, source) })
}

func (a *archive) meta(ctx context.Context, id ulid.ULID) (*tsdb.BlockMeta, error) {
	o, err := a.client.GetObject(ctx, a.bucket, a.key(id.String()+"/"+metaFile), minio.GetObjectOptions{})
	if err != nil {
		return nil, err
	}
	defer o.Close() // it was only read
	meta := &tsdb.BlockMeta{}
	return meta, json.NewDecoder(o).Decode(meta)
}

// remove removes a block, first what says that it is there.
func (a *archive) remove(ctx context.Context, id ulid.ULID) error {
	if err := a.client.RemoveObject(ctx, a.bucket, a.key(id.String()+"/"+metaFile), minio.RemoveObjectOptions{}); err != nil {
		return err
	}
	for o := range a.client.ListObjects(ctx, a.bucket, minio.ListObjectsOptions{Prefix: a.key(id.String()) + "/", Recursive: true}) {
		if o.Err != nil {
			return o.Err
		}
		if err := a.client.RemoveObject(ctx, a.bucket, o.Key, minio.RemoveObjectOptions{}); err != nil {
			return err
		}
	}
	return nil
}
