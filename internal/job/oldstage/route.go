package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// connectTimeout bounds the first requests to S3. It allows for one that stalls and is retried.
const connectTimeout = time.Minute

// planRoute inspects the source and the environment, and returns what all workers must agree on.
func (x *executor) planRoute(ctx context.Context, s Spec) (route, error) {
	r, err := x.planExternal(ctx, s)
	if err != nil || !r.Out {
		return r, err
	}
	info, err := newView(x.fs.WithContext(ctx), r, nil).Stat(s.Path)
	if err == nil && info.Mode().IsRegular() { // the transfer reports an error
		r.Path, r.Only = rawString(path.Dir(s.Path)), rawString(path.Base(s.Path))
	}
	return r, nil
}

// planExternal is the part of planRoute that needs no cluster.
func (x *executor) planExternal(ctx context.Context, s Spec) (r route, err error) {
	r = route{Out: s.Out, Path: rawString(s.Path), External: rawString(s.External), Drain: s.Drain}
	job := cmp.Or(s.Job, &JobPaths{})
	for _, name := range job.Mounts {
		r.Mounts = append(r.Mounts, rawString(name))
	}
	if s.IsS3() {
		err = x.planBucket(ctx, &r)
	} else if !s.Out {
		err = r.planLocalSource(job)
	}
	return r, err
}

func (r *route) planLocalSource(job *JobPaths) error {
	source := string(r.External)
	info, err := os.Stat(source)
	if err != nil {
		return errors.Unwrap(err) // the caller names the source
	}
	logs, resolved := findLogs("/proc/self/fd/1", "/proc/self/fd/2"), filetree.RealPath(source)
	for _, name := range slices.Concat(job.Mounts, job.Excluded, logs, []string{"/proc", "/sys"}) {
		if !filetree.Contains(name, resolved) && !filetree.Contains(name, source) {
			r.Excluded = append(r.Excluded, rawString(name))
		}
	}
	if info.IsDir() {
		return unix.Access(source, unix.R_OK|unix.X_OK)
	} else if !info.Mode().IsRegular() {
		return errors.New("not a directory or a regular file")
	}
	r.selectFile()
	return unix.Access(source, unix.R_OK)
}

// selectFile turns a stage-in from a file into one from its directory. FILE:/DIR/FILE means FILE:/DIR.
func (r *route) selectFile() {
	dir, name := path.Split(string(r.External))
	r.External, r.Only = rawString(cmp.Or(strings.TrimSuffix(dir, "/"), "/")), rawString(name)
	if path.Base(string(r.Path)) == name {
		r.Path = rawString(path.Dir(string(r.Path)))
	}
}

func (x *executor) planBucket(ctx context.Context, r *route) (err error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	if r.S3, err = s3client.Load(ctx); err != nil {
		return err
	}
	// Like the AWS tools, follow a bucket to its region.
	err = x.inspectBucket(ctx, r)
	if region := minio.ToErrorResponse(err).Region; region != "" && region != r.S3.Region {
		r.S3.Region = region
		err = x.inspectBucket(ctx, r)
	}
	switch {
	case err == nil || err == errNoObjects:
		return err
	case r.S3.Anonymous:
		return fmt.Errorf("%w (at %s; found no AWS credentials)", err, r.S3.Endpoint)
	}
	return fmt.Errorf("%w (at %s; check the bucket's name, the AWS credentials and the endpoint)", err, r.S3.Endpoint)
}

var errNoObjects = fmt.Errorf("no such object or prefix: %w", fs.ErrNotExist)

// inspectBucket completes r. A prefix takes precedence over an object of the same name, which may be its marker.
func (x *executor) inspectBucket(ctx context.Context, r *route) error {
	b, err := x.openBucket(*r)
	if err != nil {
		return err
	}
	if r.S3.Region == "" {
		if r.S3.Region, err = s3client.FindRegion(ctx, b.s3.Client, b.name); err != nil {
			return err
		}
	}
	found, err := b.hasObjects(ctx)
	if r.Out || r.Drain || found && err == nil {
		return err
	}
	// An object may be readable without the permission to list.
	if _, e := b.s3.StatObject(ctx, b.name, strings.TrimSuffix(b.prefix, "/"), minio.StatObjectOptions{}); e != nil {
		return cmp.Or(err, errNoObjects)
	}
	r.selectFile()
	return nil
}

// listOnly lists a source that consists of one file.
func listOnly(ctx context.Context, src source, name rawString, visit func([]entry)) error {
	e, err := src.stat(ctx, entry{Path: name})
	if err == nil {
		visit([]entry{e})
	}
	return err
}
