package oldstage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/test/s3server"
	"github.com/benchfs/benchfs/test/tier"
)

// drainFixture drains the local directory src, one pass at a time. It keeps the baseline in memory.
type drainFixture struct {
	filetree.Local
	t         *testing.T
	spec      Spec
	s3        *minio.Client // nil for a directory
	prefix    string
	xattrs    sync.Map
	clock     int64
	onTrigger func() // called when a pass has been planned, and reads src/z/trigger
}

func (f *drainFixture) WithContext(context.Context) filetree.FS { return f }

func (f *drainFixture) Getxattr(_, name string) ([]byte, error) {
	if value, ok := f.xattrs.Load(name); ok {
		return value.([]byte), nil
	}
	return nil, syscall.ENODATA
}

func (f *drainFixture) Setxattr(_, name string, value []byte, _ int) error {
	f.xattrs.Store(name, slices.Clone(value))
	return nil
}

func (f *drainFixture) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	switch path.Base(name) {
	case "trigger":
		f.onTrigger()
	case "lost":
		return nil, syscall.EIO
	}
	return f.Local.OpenFile(name, flag, perm)
}

// newDrainFixture makes the first pass.
func newDrainFixture(t *testing.T, s3 *minio.Client, steps string) *drainFixture {
	t.Chdir(t.TempDir())
	f := &drainFixture{t: t, s3: s3, prefix: fmt.Sprint(time.Now().UnixNano(), "/")}
	f.spec = Spec{Out: true, Drain: true, Path: getWorkDir() + "/src", External: getWorkDir() + "/dst"}
	if s3 != nil {
		f.spec.External = "s3://" + path.Join(s3server.Bucket, f.prefix)
	}
	f.change("src/", steps)
	must(t, f.drain())
	return f
}

func (f *drainFixture) drain() error {
	return runOut(f.t.Context(), f, []Spec{f.spec}, OutOptions{})[0].Err()
}

// change takes steps of the forms NAME=CONTENTS and -NAME.
func (f *drainFixture) change(dir, steps string) {
	for step := range strings.FieldsSeq(steps) {
		f.clock++
		var err error
		switch name, data, _ := strings.Cut(step, "="); {
		case dir == "dst/" && f.s3 != nil:
			_, err = f.s3.PutObject(f.t.Context(), s3server.Bucket, f.prefix+name, strings.NewReader(data),
				int64(len(data)), minio.PutObjectOptions{})
		case name[0] == '-': // its inode number must not be reused
			err = os.Rename(dir+name[1:], fmt.Sprint(f.clock))
		default:
			err = errors.Join(os.MkdirAll(path.Dir(dir+name), 0o755), os.WriteFile(dir+name, []byte(data), 0o644),
				os.Chtimes(dir+name, time.Time{}, time.Unix(f.clock, 1))) // directories were created at time 0
		}
		if err != nil {
			f.t.Error(err)
		}
	}
}

// check expects the destination to be in one of the given states. "~" stands for the suffix of an aside.
func (f *drainFixture) check(want ...string) {
	f.t.Helper()
	var files []string
	if ctx := f.t.Context(); f.s3 == nil {
		files = listFiles(f.t, "dst")
	} else {
		all := minio.ListObjectsOptions{Prefix: f.prefix, Recursive: true}
		for o := range f.s3.ListObjectsIter(ctx, s3server.Bucket, all) {
			body, err := f.s3.GetObject(ctx, s3server.Bucket, o.Key, minio.GetObjectOptions{})
			must(f.t, o.Err, err)
			data, err := io.ReadAll(body)
			must(f.t, err, body.Close())
			files = append(files, o.Key[len(f.prefix):]+"="+string(data))
		}
	}
	got := regexp.MustCompile(`\.benchfs-\w+-\w{8}`).ReplaceAllString(strings.Join(files, " "), "~")
	if !slices.Contains(want, got) {
		f.t.Errorf("the destination holds %q, want one of %q", got, want)
	}
}

// startS3 returns a direct client. The code under test can make only so many more changes, as if it was then killed.
func startS3(t *testing.T) (_ *minio.Client, changesLeft *atomic.Int64) {
	_, s3 := s3server.Start(t)
	proxy := httputil.NewSingleHostReverseProxy(s3.EndpointURL())
	changesLeft = new(atomic.Int64)
	changesLeft.Store(math.MaxInt64)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet && r.Method != http.MethodHead && changesLeft.Add(-1) < 0 {
			w.WriteHeader(http.StatusForbidden)
		} else {
			proxy.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(server.Close)
	t.Setenv("AWS_ENDPOINT_URL", server.URL)
	return s3, changesLeft
}

func TestDrainKeepsForeignFiles(t *testing.T) { testForeignFiles(t, nil) }

func TestDrainKeepsForeignObjects(t *testing.T) {
	tier.Require(t, tier.E2E)
	s3, _ := startS3(t)
	testForeignFiles(t, s3)
}

func testForeignFiles(t *testing.T, s3 *minio.Client) {
	for _, tt := range []struct{ name, first, job, user, want string }{
		{"replaced file", "f=1", "f=2", "f=u", "f=2 f~=u"},
		{"new file", "a=1", "f=2", "f=u", "a=1 f=2 f~=u"},
		{"removed file", "f=1 g=1", "-f -g", "f=u", "f=u"},
		{"removed marker", "shard=1 done=1", "-done shard=2", "done=u", "done=u shard=2"},
		{"removed directory", "d/a=1 d/b=1", "-d", "d/c=u", "d/c=u"},
		{"edited marker, removed", "d/a=1 d/done=1", "-d", "d/done=u", "d/a=1 d/done=u"},
		{"edited marker, replaced", "d/a=1 d/done=1", "-d d/a=2", "d/done=u", "d/a=2 d/done~=u"},
		{
			"replaced directory", "d/a=1 d/b=1 d/old/a=1", "-d d/a=2 d/b=2 d/c=2", "d/b=u d/c=u d/new/e=u d/old/e=u",
			"d/a=2 d/b=2 d/b~=u d/c=2 d/c~=u d/new/e=u d/old/e=u",
		},
	} {
		for _, when := range []string{"before", "during"} {
			t.Run(tt.name+","+when, func(t *testing.T) {
				f := newDrainFixture(t, s3, tt.first)
				f.change("src/", "z/trigger= "+tt.job)
				if f.onTrigger = sync.OnceFunc(func() { f.change("dst/", tt.user) }); when == "before" {
					f.onTrigger()
				}
				for range 2 {
					must(t, f.drain())
					f.check(tt.want + " z/trigger=")
				}
			})
		}
	}
}

func TestDrainOwnsFilesAfterChmodAndLink(t *testing.T) {
	f := newDrainFixture(t, nil, "d/a=1 d/done=1")
	time.Sleep(20 * time.Millisecond) // for the ctime to differ
	must(t, os.Chmod("dst/d/a", 0o600), os.Link("dst/d/done", "backup"))
	f.change("src/", "e=2 -d")
	must(t, f.drain())
	f.check("e=2")
}

// The pass fails at the file "lost".
func TestDrainThatFailsLeavesCheckpointsWhole(t *testing.T) {
	for _, tt := range []struct{ first, job, want string }{
		{"A/s=1 A/done=1", "B/lost= -A A/s=2", ".A~/s=2 A/done=1 A/s=1"},
		{"best=1", "-best best/s0=2 best/lost=", ".best~/s0=2 best=1"},
		{"A/0/s=1 A/1/s=1 A/done=1", "-A/done -A/0 A/0/s=2 lost=", "A/0/s=2 A/1/s=1"},
		{"A/s0=11 A/s1=11 A/index.json=1", "-A/index.json A/s0=22 lost=", "A/s0=22 A/s1=11"},
		{"A/s=1 A.done=1 B/s=11 B.done=1", "-A.done -B.done A/s=2 lost=", "A/s=2 B/s=11 B.done=1"},
		{"A.a=1 A.b=1 A.done=1", "-A.done A.a=2 lost= A.done=2", "A.a=2 A.b=1 A.done~=2"},
		{"step1/s=1", "step2/s=2 step2/lost=", ".step2~/s=2 step1/s=1"},
		{"latest=1", "step2/s=2 latest=2 step2/lost=", "latest=2 step2/s=2"},
		{"a.log=1 a.xtc=1 cpt=1", "cpt=2 lost= a.xtc=12 a.log=12", "a.log=12 a.xtc=12 cpt=2"},
		{"best=1 latest=1", "best=2 lost= -latest latest=2", "best=2 latest=1 latest~=2"},
		{"best.pt=11 7.done=1", "-7.done best.pt=22 lost=", "7.done=1 best.pt=22"},
	} {
		f := newDrainFixture(t, nil, tt.first)
		if f.change("src/", tt.job); f.drain() == nil {
			t.Error("the pass has succeeded")
		}
		f.check(tt.want)
	}
}

func TestDrainReplacesDirectoryThatWasMovedAway(t *testing.T) {
	f := newDrainFixture(t, nil, "d/a=1")
	f.change("src/", "z/trigger= -d d/a=2")
	f.onTrigger = sync.OnceFunc(func() { f.change("dst/", "-d") })
	must(t, f.drain())
	f.check("d/a=2 z/trigger=")
}

func TestDrainKeepsDirectoryWhoseForeignFilesCannotMove(t *testing.T) {
	f := newDrainFixture(t, nil, "d/sub/a=1")
	f.change("src/", "-d d/sub=2")
	f.change("dst/", "d/sub/e=u")
	must(t, f.drain(), repairDestination(t.Context(), f.spec))
	f.check(".d~/sub/a=1 .d~/sub/e=u d/sub=2")
}

func TestRepairOfInterruptedSwap(t *testing.T) {
	f := newDrainFixture(t, nil, "b/s=2")
	f.change("dst/", ".a.benchfs-previous/s=1 .b.benchfs-previous/e=u "+newTempPath("", entry{})+"/s=2")
	must(t, repairDestination(t.Context(), f.spec))
	f.check(".b~/e=u a/s=1 b/s=2")
}

// The pass is killed at each of its requests in turn, and so are the repairs.
func TestDrainToS3SurvivesKills(t *testing.T) {
	tier.Require(t, tier.E2E)
	s3, changesLeft := startS3(t)
	for _, tt := range []struct {
		first, job, user string
		want             []string
	}{
		{"d=1", "-d d/a=2 d/b=2", "", []string{"d=1", "d/a=2 d/b=2"}},
		{"a=1", "step2/a=2 step2/b=2", "", []string{"a=1", "a=1 step2/a=2 step2/b=2"}},
		{"d/a=1", "-d d=2", "", []string{"d/a=1", "d=2"}},
		{"d/a=1 d/b=1", "-d d/a=2 d/c=2", "d/e=u", []string{"d/a=1 d/b=1 d/e=u", "d/a=2 d/c=2 d/e=u"}},
		{"d/a=1 d/b=1", "-d", "d/e=u", []string{"d/a=1 d/b=1 d/e=u", "d/e=u", ".d~/e=u"}},
	} {
		for limit, done := int64(0), false; !done && !t.Failed(); limit++ {
			changesLeft.Store(math.MaxInt64)
			f := newDrainFixture(t, s3, tt.first)
			f.change("src/", tt.job)
			changesLeft.Store(limit)
			err := f.drain()
			if done = changesLeft.Load() >= 0; done {
				must(t, err)
			}
			f.change("dst/", tt.user)
			for limit := int64(0); changesLeft.Load() < 0; limit++ {
				changesLeft.Store(limit)
				err = repairDestination(t.Context(), f.spec)
			}
			must(t, err)
			f.check(tt.want...)
		}
	}
}
