package rclone

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/base/wait"
)

// remote makes the calls of rclone's API for one remote. Its paths have no slash at either end, and the top is "".
type remote struct {
	name string // as on rclone's command line, with the colon
	info atomic.Pointer[remoteInfo]
}

// remoteInfo is the response of operations/fsinfo.
type remoteInfo struct {
	Features struct {
		BucketBased bool // directories exist only through the files in them
		SlowHash    bool // a checksum costs a request or a read
	}
	Hashes []string
}

// item is a file or directory in a response.
type item struct {
	Name    string
	Size    int64  // negative if unknown
	ModTime string // empty if unknown
	IsDir   bool
	Hashes  struct{ MD5 string }

	isSkipped bool // only the log has named it
}

// mtime has whole seconds, since some remotes are more precise in a listing than for one file.
func (it *item) mtime() time.Time {
	t, err := time.Parse(time.RFC3339Nano, it.ModTime)
	if err != nil {
		t = time.Unix(0, 0)
	}
	return t.UTC().Truncate(time.Second)
}

// etag returns the MD5 sum, against which a stage-in verifies its copy, or else a version that looks like none.
func (it *item) etag() string {
	if it.Hashes.MD5 != "" {
		return `"` + it.Hashes.MD5 + `"`
	}
	return fmt.Sprintf(`"%d.%d"`, it.Size, uint64(it.mtime().Unix()))
}

// statusError is a failure with the HTTP status that stands for it.
type statusError struct {
	status  int
	message string
}

func (e *statusError) Error() string { return e.message }

var errNotFound = &statusError{http.StatusNotFound, "no such file or directory"}

// readError returns the failure that a response reports.
func readError(resp *http.Response) *statusError {
	reply := struct{ Error string }{"the remote has refused or failed a request"}
	_ = json.NewDecoder(resp.Body).Decode(&reply) // a failed download has no JSON
	return newFailure(resp.StatusCode, reply.Error)
}

// call runs an operation on the path name, and decodes its response into reply.
func (r *remote) call(ctx context.Context, operation, name string, options map[string]any, reply any) error {
	s, err := ensureServer()
	if err != nil {
		return err
	}
	return r.callAt(ctx, s, operation, name, options, reply)
}

func (r *remote) callAt(
	ctx context.Context, s *server, operation, name string, options map[string]any, reply any,
) error {
	body, err := json.Marshal(map[string]any{"fs": r.name, "remote": name, "opt": options})
	if err != nil {
		return err
	}
	header := http.Header{"Content-Type": {"application/json"}}
	resp, err := s.send(ctx, http.MethodPost, "/operations/"+operation, header, body)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if resp.StatusCode != http.StatusOK {
		return readError(resp)
	}
	if err := json.NewDecoder(resp.Body).Decode(reply); err != nil {
		return fmt.Errorf("read the response of rclone: %w", err)
	}
	_, _ = io.Copy(io.Discard, resp.Body) // the connection is reused only after EOF
	return nil
}

// loadInfo caches only a success. Concurrent first calls each make the request, and get the same result.
func (r *remote) loadInfo(ctx context.Context) (*remoteInfo, error) {
	if info := r.info.Load(); info != nil {
		return info, nil
	}

	info := new(remoteInfo)
	if err := r.call(ctx, "fsinfo", "", nil, info); err != nil {
		return nil, err
	}
	r.info.Store(info)
	return info, nil
}

// newOptions requests checksums only where they are stored. Elsewhere, rclone would read each file to compute them.
func (info *remoteInfo) newOptions(filesOnly bool) map[string]any {
	options := map[string]any{"noMimeType": true, "filesOnly": filesOnly}
	if info.Features.BucketBased && !info.Features.SlowHash && slices.Contains(info.Hashes, "md5") {
		options["showHash"] = true
		options["hashTypes"] = []string{"md5"}
	}
	return options
}

// stat returns errNotFound unless name is a file.
func (r *remote) stat(ctx context.Context, name string) (*item, error) {
	info, err := r.loadInfo(ctx)
	if err != nil {
		return nil, err
	}

	// rclone reports a missing file as a success without an item. An error must not pass for that, since readers would
	// take an outage for a removal.
	var reply struct{ Item *item }
	err = r.call(ctx, "stat", name, info.newOptions(true), &reply)
	switch {
	case err != nil && !r.crossesFile(ctx, info, path.Dir(name)):
		return nil, err
	case err != nil || reply.Item == nil:
		return nil, errNotFound
	}
	return reply.Item, checkSize(reply.Item)
}

// list returns all entries of a directory, or errNotFound.
func (r *remote) list(ctx context.Context, dir string) ([]item, error) {
	info, err := r.loadInfo(ctx)
	if err != nil {
		return nil, err
	}

	s, err := ensureServer()
	if err != nil {
		return nil, err
	}
	var reply struct{ List []item }
	logged, watchErr := s.log.watch(ctx, dir, func() {
		err = r.callAt(ctx, s, "list", dir, info.newOptions(false), &reply)
	})
	if watchErr != nil {
		return nil, watchErr
	}
	failure, ok := errors.AsType[*statusError](err)
	if ok && (failure.status == http.StatusNotFound || r.crossesFile(ctx, info, dir)) {
		return nil, errNotFound
	}

	// rclone lists a local directory that it may not read as empty, and only logs the error.
	if logged.failure != "" {
		return nil, newFailure(http.StatusBadGateway, logged.failure)
	}
	if err != nil {
		return nil, err
	}

	// In a bucket, any path lists as empty.
	if len(reply.List) == 0 && info.Features.BucketBased {
		return nil, errNotFound
	}
	return appendSkipped(reply.List, logged.skipped), nil
}

// appendSkipped adds an item for each of the names that the list lacks.
func appendSkipped(list []item, names []string) []item {
	missing := map[string]bool{}
	for _, name := range names {
		missing[name] = true
	}
	for _, it := range list {
		delete(missing, it.Name)
	}
	for name := range missing {
		list = append(list, item{Name: name, isSkipped: true})
	}
	return list
}

// crossesFile reports whether dir or an ancestor is known to be a file. rclone reports ENOTDIR like an outage.
func (r *remote) crossesFile(ctx context.Context, info *remoteInfo, dir string) bool {
	// Each path below a file fails too, so the first that does not decides.
	for ; !info.Features.BucketBased && dir != path.Dir(dir); dir = path.Dir(dir) {
		var reply struct{ Item *item }
		if r.call(ctx, "stat", dir, info.newOptions(true), &reply) == nil {
			return reply.Item != nil
		}
	}
	return false
}

// checkSize refuses a file such as a document in Google Drive, which would otherwise read as empty.
func checkSize(it *item) error {
	if it.IsDir || it.Size >= 0 {
		return nil
	}
	return &statusError{http.StatusBadRequest, fmt.Sprintf("rclone does not know the size of %q", it.Name)}
}

// open returns a range of a file, which must not be empty. Reading its end fails if the file no longer matches it.
func (r *remote) open(ctx context.Context, name string, it *item, off, length int64) (io.ReadCloser, error) {
	// Without a checksum, the version has only the second of the mtime. If one range were read within that second, and
	// another after a further write, both would pass the check below.
	if it.Hashes.MD5 == "" {
		if err := wait.PastSecond(ctx, it.mtime()); err != nil {
			return nil, err
		}
	}

	header := http.Header{}
	if length < it.Size {
		header.Set("Range", fmt.Sprintf("bytes=%d-%d", off, off+length-1))
	}
	s, err := ensureServer()
	if err != nil {
		return nil, err
	}

	// This is the path under which --rc-serve offers the files of any remote.
	resp, err := s.send(ctx, http.MethodGet, "/["+r.name+"]/"+name, header, nil)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusPartialContent {
		defer resp.Body.Close()
		return nil, r.explainDownload(ctx, name, readError(resp))
	}

	// The caller has promised this length to its client, from a stat that may be outdated by now.
	if resp.ContentLength != length {
		resp.Body.Close()
		return nil, errChanged
	}

	// A download from rclone neither takes a condition nor tells which version it returns.
	check := func() error {
		now, err := r.stat(ctx, name)
		if err == nil && now.etag() != it.etag() {
			return errChanged
		}
		return err
	}
	return &checkedBody{resp.Body, length, check}, nil
}

var errChanged = errors.New("the file has changed during its download")

// checkedBody withholds its last bytes unless check succeeds. A reader that knows the length would miss a later error.
type checkedBody struct {
	io.ReadCloser
	left  int64
	check func() error
}

func (b *checkedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.left -= int64(n)
	if n > 0 && b.left == 0 {
		if err := b.check(); err != nil {
			return 0, err
		}
	}
	return n, err
}
