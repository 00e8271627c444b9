package stage

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// runStaging stages in, with the local file system standing in for the cluster.
func runStaging(ctx context.Context, spec Spec) (transfer.Progress, error) {
	return run(ctx, filetree.Local{}, spec, nil, nil)
}

func TestStageInCopiesATree(t *testing.T) {
	treetest.CheckCopy(t, func(src, dst string) int64 {
		p, err := runStaging(t.Context(), Spec{External: src, Path: dst})
		if err != nil || p.Bytes != p.TotalBytes {
			t.Fatalf("%+v, %v", p, err)
		}
		return p.Files
	})
}

func TestOnlyAWorkAreaIsLeftOut(t *testing.T) {
	for file, isLeftOut := range map[string]bool{
		store.WorkDirTag: true, store.WorkDir + "/settings": false, "sub/" + store.WorkDirTag: true,
	} {
		wd := treetest.Create(t, "src/"+file+"=1")
		spec := Spec{External: wd + "/src", Path: wd + "/dst"}
		p, err := runStaging(t.Context(), spec)
		treetest.Must(t, err)

		plan, err := PlanSource(t.Context(), spec)
		treetest.Must(t, err)
		s, err := plan.Open()
		treetest.Must(t, err)
		listed, listErr := listSource(t, s, filepath.Dir(filepath.Dir(file)))
		found, findErr := s.Find(t.Context(), file)
		treetest.Must(t, listErr, findErr)

		if (p.Files == 0) != isLeftOut || (len(listed) == 0) != isLeftOut || (len(found) == 0) != isLeftOut {
			t.Errorf("%s: copied %d files, listed %v, found %v", file, p.Files, listed, found)
		}
	}
}

// A stage-out would take an unrecorded file for the owner's, and a wrongly recorded one for unchanged.
func TestStageInRecordsOnlyWhatItHasCopied(t *testing.T) {
	wd := treetest.Create(t, "src/good=1", "src/blocked=2", "far/linked=3", "dst/blocked/f=", "dst/extra=")
	treetest.Must(t, os.Symlink("../far", "src/link"))
	p, err := runStaging(t.Context(), Spec{External: wd + "/src", Path: wd + "/dst"})
	if p.Failed != 1 || err == nil || !strings.Contains(err.Error(), "'blocked'") {
		t.Fatalf("%+v, %v", p, err)
	}

	seeded := loadSeed(t, filetree.Local{}, wd+"/dst").Select(wd, wd)
	for name, want := range map[string]bool{
		"src/good": true, "src/link/linked": true, "far/linked": true, "src/blocked": false, "src/extra": false,
	} {
		if _, got := seeded[name]; got != want {
			t.Errorf("%s is recorded: %v, want %v", name, got, want)
		}
	}
}

// linkCase is a symlink below src, and the target of its copy, which is empty if that is not a symlink.
type linkCase struct{ name, target, want string }

func stageLinks(t *testing.T, spec Spec, links []linkCase) transfer.Progress {
	t.Helper()
	for _, l := range links {
		treetest.Must(t, os.Symlink(l.target, "src/"+l.name))
	}
	p, err := runStaging(t.Context(), spec)
	treetest.Must(t, err)
	for _, l := range links {
		if got, _ := os.Readlink("dst/" + l.name); got != l.want {
			t.Errorf("%s -> %s became a link to %q, want %q", l.name, l.target, got, l.want)
		}
	}
	return p
}

func TestStageInLinks(t *testing.T) {
	wd := treetest.Create(t, "real/a=1", "real/sub/b=2", "real/mnt/x=", "blobs/c=3", "far/dir/d=4", "far/a=5")
	treetest.Must(t, os.Symlink("real", "src"), os.Symlink("c", "blobs/hop"), os.Symlink("loop", "blobs/loop"))
	job := &JobPaths{Mounts: []string{wd + "/real/mnt"}}
	p := stageLinks(t, Spec{External: wd + "/src", Path: wd + "/dst", Job: job}, []linkCase{
		{"sub/inside", "./../a", "./../a"},
		{"sub/absolute", wd + "/src/a", "../a"},
		{"detour", "../real/a", "a"},
		{"file", "../blobs/hop", ""},
		{"chain", "file", "file"},
		{"dir", wd + "/far/dir", ""},
		{"dir/sibling", "d", "d"},
		{"dir/up", "../a", ""},
		{"dir/self", "../dir", "."},
		{"dir/back", "../../real/sub", "../sub"},
		{"dir/parent", "..", wd + "/far"},
		{"through", "dir/../a", ""},
		{"parent", "..", wd},
		{"loop", "../blobs/loop", "../blobs/loop"},
		{"dangling", "../none", "../none"},
		{"device", os.DevNull, os.DevNull},
		{"mount", wd + "/src/mnt/x", wd + "/src/mnt/x"},
	})
	treetest.Check(t, "dst", "a=1", "dir/d=4", "dir/up=5", "file=3", "sub/b=2", "through=5")
	if p.FollowedLinks != 4 || p.BrokenLinks != 4 || p.Excluded != "'mnt'" {
		t.Errorf("%+v", p)
	}
}

func TestStageOneFile(t *testing.T) {
	wd := treetest.Create(t, "src/a=1", "src/b=2", "src/c=3")
	treetest.Must(t, os.Symlink("c", "src/link"))
	for _, spec := range []Spec{
		{External: wd + "/src/a", Path: wd + "/dst"},
		{External: wd + "/src/link", Path: wd + "/dst/link"},
	} {
		_, err := runStaging(t.Context(), spec)
		treetest.Must(t, err, Check(t.Context(), spec, func(string) {}))
	}
	treetest.Check(t, "dst", "a=1", "link=3")
}

func TestFindLogsFollowsPipes(t *testing.T) {
	wd := treetest.Create(t, "input=")
	cmd := exec.Command("sh", "-ec", "cat | tee log 3<input")
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	treetest.Must(t, inErr, outErr, cmd.Start())
	fmt.Fprintln(in)
	_, err := io.CopyN(io.Discard, out, 1)
	logs := findLogs(fmt.Sprintf("/proc/%d/fd/0", cmd.Process.Pid))
	treetest.Must(t, err, in.Close(), cmd.Wait())
	// The commands also have the descriptors that the test has inherited, such as a lock file.
	logs = slices.DeleteFunc(logs, func(name string) bool { return !strings.HasPrefix(name, wd) })
	if want := []string{wd + "/log"}; !slices.Equal(logs, want) {
		t.Errorf("found %q, want %q", logs, want)
	}
}

// serveMarkers serves a read-only bucket of empty objects in the region "far". Real test servers refuse such keys.
func serveMarkers(w http.ResponseWriter, r *http.Request) {
	object := func(key string, size int) string {
		return fmt.Sprintf("<Contents><Key>set/%s</Key><Size>%d</Size></Contents>", key, size)
	}
	listings := map[string]string{
		"set/": object("", 0) + object("dir", 0) + object("dir_$folder$", 0) + object("hadoop_$folder$", 0) +
			object("typed", 0) + object("empty", 0) + "<CommonPrefixes><Prefix>set/dir/</Prefix></CommonPrefixes>",
		"set/hadoop": object("hadoop_$folder$", 0),
		"set/typed":  object("typed", 0),
		"set/dir/":   object("dir/", len("placeholder")) + object("dir/f", 0),
	}
	w.Header().Set("Last-Modified", http.TimeFormat)
	switch {
	case !strings.Contains(r.Header.Get("Authorization"), "/far/"):
		w.Header().Set("X-Amz-Bucket-Region", "far")
		w.WriteHeader(http.StatusMovedPermanently)
	case r.Method == http.MethodGet:
		fmt.Fprintf(w, "<ListBucketResult>%s</ListBucketResult>", listings[r.FormValue("prefix")])
	case r.Method != http.MethodHead:
		w.WriteHeader(http.StatusForbidden)
	case strings.HasSuffix(r.URL.Path, "typed"):
		w.Header().Set("Content-Type", "application/x-directory; charset=UTF-8")
	default:
		w.Header().Set("Content-Length", "0")
	}
}

func useEndpoint(t *testing.T, url string) {
	t.Setenv("AWS_ENDPOINT_URL_S3", url)
	t.Setenv("AWS_ACCESS_KEY_ID", "a")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "s")
	t.Setenv("AWS_REGION", "near")
}

func TestBucketSources(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(serveMarkers))
	defer server.Close()
	wd := treetest.Create(t)
	useEndpoint(t, server.URL)
	for _, source := range []string{"set", "set/dir/f"} {
		_, err := runStaging(t.Context(), Spec{External: "s3://bucket/" + source, Path: wd + "/dst"})
		treetest.Must(t, err)
	}
	treetest.Check(t, "dst", "dir/f=", "empty=", "f=")
	if names, _ := filepath.Glob("dst/[ht]*"); fmt.Sprint(names) != "[dst/hadoop dst/typed]" {
		t.Errorf("empty directories: %q", names)
	}
	err := Check(t.Context(), Spec{Out: true, Path: "/", External: "s3://bucket/out"}, func(string) {})
	if err == nil || !strings.Contains(err.Error(), "cannot write") {
		t.Errorf("read-only bucket: %v", err)
	}
}

func TestDestinationBucketMustBeReadable(t *testing.T) {
	var objects atomic.Int64
	var keys sync.Map
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.Method {
		case http.MethodGet:
			fmt.Fprint(w, "<ListBucketResult/>")
		case http.MethodPost:
			fmt.Fprint(w, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>")
		case http.MethodPut:
			if r.Header.Get("X-Amz-Copy-Source") == "" {
				keys.Store(r.URL.Path, true)
				objects.Add(1)
			}
		case http.MethodDelete:
			if _, existed := keys.LoadAndDelete(r.URL.Path); existed {
				objects.Add(-1)
			}
			w.WriteHeader(http.StatusNoContent)
		default:
			w.WriteHeader(http.StatusForbidden)
		}
	}))
	defer server.Close()
	useEndpoint(t, server.URL)

	err := Check(t.Context(), Spec{Out: true, Path: "/", External: "s3://bucket/out"}, func(string) {})
	if !strings.Contains(fmt.Sprint(err), "s3:GetObject") || objects.Load() != 0 {
		t.Errorf("Check = %v, and left %d objects", err, objects.Load())
	}
}
