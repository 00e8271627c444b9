package e2e

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/iotest"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/test/support/s3server"
)

// s3Fixture is a cluster and a real S3 server.
type s3Fixture struct {
	c      *Cluster
	s3     *minio.Client
	server *url.URL
}

const stageBucket = "s3://" + s3server.Bucket + "/"

func TestStageS3(t *testing.T) {
	if RunInOwnProcess(t) {
		return
	}
	endpoint, s3 := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL", endpoint)
	server, err := url.Parse(endpoint)
	if err != nil {
		t.Fatal(err)
	}
	f := s3Fixture{Up(t, 1), s3, server}
	t.Run("round trip", f.testRoundTrip)
	t.Run("downloads", f.testDownloads)
	t.Run("corrupt upload", f.testCorruptUpload)
	t.Run("resume", f.testResume)
	t.Run("kill and merge", f.testKillAndMerge)
	t.Run("hostile keys", f.testHostileKeys)
	t.Run("access", f.testAccess)
}

// proxy returns the variable that routes requests through the given hooks, which may be nil.
func (f s3Fixture) proxy(t *testing.T, request func(*http.Request), response func(*http.Response) error) string {
	p := httptest.NewServer(&httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host = f.server.Scheme, f.server.Host // the signed Host header stays
			if request != nil {
				request(r.Out)
			}
		},
		ModifyResponse: response,
	})
	t.Cleanup(p.Close)
	return "AWS_ENDPOINT_URL=" + p.URL
}

func isDownload(r *http.Request) bool { return r.Method == http.MethodGet && r.URL.RawQuery == "" }

func flipFirstBit(body io.ReadCloser) io.ReadCloser {
	defer body.Close()
	data, _ := io.ReadAll(body) // a short body fails the request too
	if len(data) > 0 {
		data[0] ^= 1
	}
	return io.NopCloser(bytes.NewReader(data))
}

func (f s3Fixture) put(t *testing.T, key, file string, opts minio.PutObjectOptions) {
	t.Helper()
	if _, err := f.s3.FPutObject(t.Context(), s3server.Bucket, key, file, opts); err != nil {
		t.Fatal(err)
	}
}

func (f s3Fixture) count(t *testing.T, key string) (objects, uploads int) {
	t.Helper()
	for o := range f.s3.ListObjectsIter(t.Context(), s3server.Bucket,
		minio.ListObjectsOptions{Prefix: key, Recursive: true}) {
		objects++
		if o.Err != nil {
			t.Fatal(o.Err)
		}
	}
	for u := range f.s3.ListIncompleteUploads(t.Context(), s3server.Bucket, key, true) {
		uploads++
		if u.Err != nil {
			t.Fatal(u.Err)
		}
	}
	return objects, uploads
}

func (f s3Fixture) testRoundTrip(t *testing.T) {
	dir := t.TempDir()
	sh(t, dir, stageFixture+
		`cd src; mkdir -p a/empty; : >zero; echo odd >'a/ü +%20?#'; ln -s ../large a/link; chmod 750 many/aa`)
	mustStage(t, f.c, "in", dir+"/src:/trip")
	for _, step := range [][2]string{{"out", "trip:/trip"}, {"in", "trip/:/trip2"}} {
		if p := mustStage(t, f.c, step[0], stageBucket+step[1]); p.Files != 104 || p.Unverified > 0 ||
			p.SkippedBytes > 0 {
			t.Errorf("%s: %+v", step[0], p)
		}
		if p := mustStage(t, f.c, step[0], stageBucket+step[1]); p.SkippedFiles < 103 { // symlinks are made again
			t.Errorf("%s again: %+v", step[0], p)
		}
	}
	back := download(t, f.c, "/trip2")
	compareTrees(t, dir+"/src", back)
	if err := f.s3.FGetObject(t.Context(), s3server.Bucket, "trip/large", dir+"/object",
		minio.GetObjectOptions{}); err != nil {
		t.Fatal(err)
	}
	sh(t, dir, "cmp object src/large")

	sh(t, dir+"/src",
		"for f in many/ab large; do touch -r $f ../time; echo new | dd of=$f conv=notrunc; touch -r ../time $f; done")
	mustStage(t, f.c, "in", dir+"/src:/trip")
	if p := mustStage(t, f.c, "out", stageBucket+"trip:/trip"); p.SkippedFiles != 101 { // nor the symlink
		t.Errorf("out after changes: %+v", p)
	}
	mustStage(t, f.c, "in", stageBucket+"trip:/trip2")
	sh(t, dir, "diff -r src "+download(t, f.c, "/trip2"))
}

// Objects from other tools: a small one, a large one in one part, and one in parts of another size.
func (f s3Fixture) testDownloads(t *testing.T) {
	dir := t.TempDir()
	sh(t, dir, "echo data >small; head -c 17000000 /dev/urandom >single; head -c 11000000 /dev/urandom >parts")
	f.put(t, "foreign/small", dir+"/small", minio.PutObjectOptions{})
	f.put(t, "foreign/single", dir+"/single", minio.PutObjectOptions{DisableMultipart: true})
	f.put(t, "foreign/parts", dir+"/parts", minio.PutObjectOptions{PartSize: 5<<20 + 1})
	var breaks atomic.Int64
	for i, tt := range []struct {
		wantErr    string
		unverified int64
		alter      func(*http.Response)
	}{
		{"checksum mismatch", 0, func(r *http.Response) { r.Body = flipFirstBit(r.Body) }},
		{"source changed", 0, func(r *http.Response) { r.Header.Set("ETag", `"0123456789abcdef0123456789abcdef"`) }},
		{"", 0, func(r *http.Response) {
			if r.ContentLength > 5e6 && breaks.Add(1) <= 3 {
				r.Body = struct {
					io.Reader
					io.Closer
				}{io.MultiReader(io.LimitReader(r.Body, 4500000), iotest.ErrReader(io.ErrClosedPipe)), r.Body}
			}
		}},
		{"", 3, nil},
	} {
		name := "/foreign" + strconv.Itoa(i)
		p, errs, code := runStage(t, f.c, "in", stageBucket+"foreign:"+name,
			f.proxy(t, nil, func(r *http.Response) error {
				if tt.alter == nil {
					r.Header.Set("X-Amz-Server-Side-Encryption", "aws:kms")
				} else if isDownload(r.Request) {
					tt.alter(r)
				}
				return nil
			}))
		complete, _ := checkNoPartialFiles(t, dir, os.DirFS(download(t, f.c, name)))
		if tt.wantErr == "" && (code != 0 || complete != 3 || p.Unverified != tt.unverified) ||
			tt.wantErr != "" && (code != 1 || complete != 0 || strings.Count(errs, tt.wantErr) != 3) {
			t.Errorf("case %d: exit %d with %d files, %+v\n%s", i, code, complete, p, errs)
		}
	}
}

func (f s3Fixture) testCorruptUpload(t *testing.T) {
	dir := t.TempDir()
	sh(t, dir, "echo data >small; truncate -s 17M large")
	mustStage(t, f.c, "in", dir+":/corrupt")
	p, errs, code := runStage(t, f.c, "out", stageBucket+"corrupt:/corrupt", f.proxy(t, func(r *http.Request) {
		if r.Method == http.MethodPut && r.Body != nil {
			r.Body = flipFirstBit(r.Body)
		}
	}, nil))
	objects, _ := f.count(t, "corrupt/")
	if _, uploads := f.count(t, ""); code != 1 || p.Failed != 2 || objects+uploads > 0 {
		t.Errorf("exit %d with %d objects and %d uploads, %+v\n%s", code, objects, uploads, p, errs)
	}
}

func (f s3Fixture) testResume(t *testing.T) {
	dir := t.TempDir()
	sh(t, dir, "head -c 17000000 /dev/urandom >large")
	mustStage(t, f.c, "in", dir+":/resume")
	var transfers atomic.Int64
	counting := f.proxy(t, func(r *http.Request) {
		if r.ContentLength > 100_000 || isDownload(r) && strings.HasSuffix(r.URL.Path, "/large") { // not the records
			transfers.Add(1)
		}
	}, nil)
	const kill = "BENCHFS_FAILPOINTS=stage.publish.before=kill"
	for _, step := range [][2]string{{"out", "resume:/resume"}, {"in", "resume:/resume2"}} {
		if _, errs, code := runStage(t, f.c, step[0], stageBucket+step[1], kill); code != -1 {
			t.Fatalf("%s: exit %d, want SIGKILL\n%s", step[0], code, errs)
		}
		if objects, _ := f.count(t, "resume/large"); step[0] == "out" && objects != 0 {
			t.Error("the object was published before the kill")
		}
		if p := mustStage(t, f.c, step[0], stageBucket+step[1], counting); p.SkippedBytes != p.Bytes ||
			transfers.Load() > 0 {
			t.Errorf("%s: %d parts transferred again, %+v", step[0], transfers.Load(), p)
		}
	}
	compareTrees(t, dir, download(t, f.c, "/resume2"))

	// The interrupted upload has the old mode in its metadata.
	runStage(t, f.c, "out", stageBucket+"stale:/resume", kill)
	f.c.Run("chmod", "700", "/resume/large")
	mustStage(t, f.c, "out", stageBucket+"stale:/resume")
	o, err := f.s3.StatObject(t.Context(), s3server.Bucket, "stale/large", minio.StatObjectOptions{})
	if _, uploads := f.count(t, ""); err != nil || o.UserMetadata["Benchfs-Mode"] != "700" || uploads > 0 {
		t.Errorf("metadata %v, %v; %d uploads are left", o.UserMetadata, err, uploads)
	}
}

// Amazon accepts any key, but the test servers do not, so the proxy adds these to the listing.
func (f s3Fixture) testHostileKeys(t *testing.T) {
	dir := t.TempDir()
	sh(t, dir, "printf /jail >target; echo data >f")
	f.put(t, "hostile/good", dir+"/f", minio.PutObjectOptions{UserMetadata: map[string]string{"benchfs-mode": "6755"}})
	f.put(t, "hostile/link", dir+"/target",
		minio.PutObjectOptions{UserMetadata: map[string]string{"benchfs-mode": "symlink"}})
	f.put(t, "hostile2/link/escaped", dir+"/f", minio.PutObjectOptions{})
	var extra string
	for _, key := range []string{"..", ".", "../escaped"} {
		extra += "<Contents><Key>hostile/" + key + "</Key><Size>0</Size></Contents>"
	}
	for _, prefix := range []string{"../", "./", "/"} {
		extra += "<CommonPrefixes><Prefix>hostile/" + prefix + "</Prefix></CommonPrefixes>"
	}
	p, errs, code := runStage(t, f.c, "in", stageBucket+"hostile:/jail/dst",
		f.proxy(t, nil, func(r *http.Response) error {
			data, err := io.ReadAll(r.Body)
			r.Body.Close()
			if changed := bytes.Replace(data, []byte("</ListBucketResult>"), []byte(extra+"</ListBucketResult>"),
				1); len(changed) > len(data) {
				data, r.ContentLength = changed, int64(len(changed))
				r.Header.Set("Content-Length", strconv.Itoa(len(data)))
			}
			r.Body = io.NopCloser(bytes.NewReader(data))
			return err
		}))
	if code != 1 || p.Files != 2 || strings.Count(errs, "not a valid file name") != 4 { // two are folder markers
		t.Errorf("exit %d, %+v\n%s", code, p, errs)
	}
	if _, errs, code := runStage(t, f.c, "in", stageBucket+"hostile2:/jail/dst"); code != 1 {
		t.Errorf("below a symlink: exit %d\n%s", code, errs)
	}
	if got := f.c.Run("ls", "-a", "/jail"); got != "dst\n" {
		t.Errorf("the destination's parent holds %q", got)
	}
	if info, err := f.c.Client().Stat("/jail/dst/good"); err != nil || info.Mode() != 0o755 {
		t.Errorf("setuid from metadata: %v, %v", info, err)
	}
}

func (f s3Fixture) testAccess(t *testing.T) {
	out := stage.Spec{Out: true, Path: "/", External: stageBucket + "nothing"}
	if err := stage.Check(t.Context(), out, func(string) {}); err != nil {
		t.Error(err)
	}
	if err := stage.Check(t.Context(), stage.Spec{Path: "/", External: out.External}, func(string) {}); err == nil {
		t.Error("accepted an empty prefix as a source")
	}
	noBucket := stage.Spec{Out: true, Path: "/", External: "s3://no-such-bucket"}
	if err := stage.Check(t.Context(), noBucket, func(string) {}); err == nil {
		t.Error("accepted a missing bucket")
	}
	t.Setenv("AWS_SECRET_ACCESS_KEY", "wrong")
	if err := stage.Check(t.Context(), out, func(string) {}); !strings.Contains(fmt.Sprint(err), "credentials") {
		t.Errorf("wrong secret: %v", err)
	}
}
