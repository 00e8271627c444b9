package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

// slowStore is storage for drains, with hosts that reach it through a throttle.
type slowStore struct {
	*job
	throttle
	kind       string
	address    string // for benchfs
	rcloneName string
	setup      string // shell commands that give access to it
	stop       func()
}

func (s *slowStore) close() {
	s.job.close()
	s.stop()
}

// throttle applies -delay and -bandwidth while it is on, and counts what passes.
type throttle struct {
	limit    atomic.Pointer[rate.Limiter] // nil while it is off
	inbound  atomic.Pointer[rate.Limiter] // takes the place of limit for reads; the same one without -duplex
	sent     atomic.Int64                 // bytes of files that have been read
	passed   atomic.Int64                 // bytes in either direction
	requests atomic.Int64

	mu        sync.Mutex
	busy      time.Duration // for which any request has been delayed
	busyUntil time.Time
}

func (t *throttle) switchOn() {
	limit := rate.NewLimiter(rate.Limit(*bandwidth*mib), mib)
	t.inbound.Store(limit)
	if *duplex {
		limit = rate.NewLimiter(limit.Limit(), mib)
	}
	t.limit.Store(limit)
	t.sent.Store(0)
	t.passed.Store(0)
	t.requests.Store(0)

	t.mu.Lock()
	defer t.mu.Unlock()
	t.busy = 0
}

func (t *throttle) switchOff() { t.limit.Store(nil) }

func (t *throttle) delayRequest() {
	if t.limit.Load() == nil {
		return
	}
	t.requests.Add(1)

	t.mu.Lock()
	end := time.Now().Add(*delay)
	t.busy += min(end.Sub(t.busyUntil), *delay)
	t.busyUntil = end
	t.mu.Unlock()
	time.Sleep(*delay)
}

// countRoundTrips counts overlapping requests only once.
func (t *throttle) countRoundTrips() float64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return float64(t.busy) / float64(*delay)
}

func (t *throttle) delayBytes(n int, isRead bool) {
	if limit := t.limit.Load(); limit != nil {
		if isRead {
			limit = t.inbound.Load()
		}
		t.passed.Add(int64(n))

		// The limiter grants too much if the times of its calls are out of order, as they are on a busy host.
		t.mu.Lock()
		reservation := limit.ReserveN(time.Now(), n)
		t.mu.Unlock()
		time.Sleep(reservation.Delay())
	}
}

// slowBody is the body of a request or response.
type slowBody struct {
	io.ReadCloser
	throttle   *throttle
	isDownload bool
}

func (b slowBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if b.isDownload {
		b.throttle.sent.Add(int64(n))
	}
	b.throttle.delayBytes(n, b.isDownload)
	return n, err
}

// openSlowS3 starts MinIO behind a proxy. That has a host of its own, which outlives the killing of a job.
func openSlowS3() *slowStore {
	s := &slowStore{kind: "S3", address: "s3://results", rcloneName: ":s3:results"}
	s.job = &job{site: openSite(hosts.Config{Hosts: ranks + 1})}

	free := must(net.Listen("tcp", "127.0.0.1:0"))
	check(free.Close())
	data := must(os.MkdirTemp("", "minio"))
	minio := exec.Command("minio", "server", "--address", free.Addr().String(), data)
	minio.Env = append(os.Environ(), "HOME="+data,
		"MINIO_ROOT_USER=benchfs", "MINIO_ROOT_PASSWORD=no-secret", "MINIO_BROWSER=off", "MINIO_UPDATE=off")
	check(minio.Start())
	s.stop = func() {
		check(minio.Process.Kill())
		_ = minio.Wait() // it reports the kill
		check(os.RemoveAll(data))
	}

	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: free.Addr().String()})
	proxy.Transport = &http.Transport{MaxIdleConnsPerHost: 1024}
	proxy.ErrorLog = log.New(io.Discard, "", 0) // the clients report what matters
	proxy.ModifyResponse = func(r *http.Response) error {
		isObject := strings.Contains(strings.Trim(r.Request.URL.Path, "/"), "/")
		r.Body = slowBody{r.Body, &s.throttle, isObject && r.Request.Method == http.MethodGet}
		return nil
	}
	s.server = &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.delayRequest()
		r.Body = slowBody{ReadCloser: r.Body, throttle: &s.throttle}
		proxy.ServeHTTP(w, r)
	})}
	l := must(s.site.Hosts[ranks].Listen())
	go func() { _ = s.server.Serve(l) }()

	s.setup = formatS3Setup(l.Addr().String())
	s.run(0, s.setup+`timeout 60 sh -c 'until rclone mkdir --low-level-retries 1 :s3:results; do sleep 0.2; done'`)
	return s
}

// formatS3Setup returns the shell commands that point benchfs and rclone at a MinIO server.
func formatS3Setup(addr string) string {
	return fmt.Sprintf("export AWS_ENDPOINT_URL=http://%s AWS_REGION=us-east-1 AWS_ACCESS_KEY_ID=benchfs "+
		"AWS_SECRET_ACCESS_KEY=no-secret RCLONE_S3_ENDPOINT=http://%[1]s RCLONE_S3_PROVIDER=Minio "+
		"RCLONE_S3_ENV_AUTH=true; ", addr)
}

// attrCacheTime is for how long the hosts cache names and attributes. NFS does so for at least 3 s.
const attrCacheTime = time.Second

// openSlowDirectory mounts a FUSE file system that stands in for a file server.
func openSlowDirectory() *slowStore {
	// The hosts inherit the mount only if it is outside the temporary directory.
	point := must(os.MkdirTemp("/dev/shm", "attachbench"))
	data := must(os.MkdirTemp("", "server"))
	check(os.Chown(data, sandbox.UserID, sandbox.UserID))
	s := &slowStore{kind: "a directory", address: point, rcloneName: point}

	options := &fs.Options{AttrTimeout: new(attrCacheTime), EntryTimeout: new(attrCacheTime)}
	options.MountOptions = fuse.MountOptions{
		AllowOther: true, DirectMount: true, MaxWrite: mib, DisableXAttrs: true, DisableReadDirPlus: true,
		DisabledCapabilities: fuse.CAP_PASSTHROUGH, DisableSplice: true,
	}
	files := slowFS{fs.NewNodeFS(must(fs.NewLoopbackRoot(data)), options), &s.throttle}
	server := must(fuse.NewServer(files, point, &options.MountOptions))
	go server.Serve()
	check(server.WaitMount())
	s.stop = func() {
		check(server.Unmount())
		check(os.Remove(point))
		check(os.RemoveAll(data))
	}

	s.job = &job{site: openSite(hosts.Config{Hosts: ranks})}
	return s
}
