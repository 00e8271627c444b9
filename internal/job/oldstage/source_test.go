package oldstage

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// linkCase is a symlink below src, and the target of its copy, which is empty if that is not a symlink.
type linkCase struct{ name, target, want string }

func stageLinks(t *testing.T, spec Spec, links []linkCase) Progress {
	t.Helper()
	for _, l := range links {
		must(t, os.Symlink(l.target, "src/"+l.name))
	}
	p, err := runStaging(t.Context(), spec)
	must(t, err)
	for _, l := range links {
		if got, _ := os.Readlink("dst/" + l.name); got != l.want {
			t.Errorf("%s -> %s became a link to %q, want %q", l.name, l.target, got, l.want)
		}
	}
	return p
}

func getWorkDir() string { return filetree.RealPath(os.Getenv("PWD")) }

func TestStageInLinks(t *testing.T) {
	createFiles(t, "real/a=1", "real/sub/b=2", "real/mnt/x=", "blobs/c=3", "far/dir/d=4", "far/a=5")
	wd := getWorkDir()
	must(t, os.Symlink("real", "src"), os.Symlink("c", "blobs/hop"), os.Symlink("loop", "blobs/loop"))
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
	checkFiles(t, "dst", "a=1", "dir/d=4", "dir/up=5", "file=3", "sub/b=2", "through=5")
	if p.FollowedLinks != 4 || p.BrokenLinks != 4 || p.Excluded != "'mnt'" {
		t.Errorf("%+v", p)
	}
}

func TestStageOutLinks(t *testing.T) {
	createFiles(t, "src/ckpt/a=1", "other/b=2", "other/dir/c=3")
	wd, job := getWorkDir(), &JobPaths{Mounts: []string{"/mnt/fs", "/alias"}}
	must(t, os.Symlink("/lustre/x", "other/host"), os.Symlink("../b", "other/dir/up"))
	stageLinks(t, Spec{Out: true, Path: wd + "/src", External: wd + "/dst", Job: job}, []linkCase{
		{"latest", "/mnt/fs" + wd + "/src/ckpt/", "ckpt"},
		{"ckpt/gone", "/alias" + wd + "/src/none", "../none"},
		{"file", "../other/b", ""},
		{"dir", "/mnt/fs" + wd + "/other/dir", ""},
		{"host", "/mnt/fs2/x", "/mnt/fs2/x"},
		{"chain", "../other/host", "/lustre/x"},
		{"parent", "..", ".."},
	})
	checkFiles(t, "dst", "ckpt/a=1", "dir/c=3", "dir/up=2", "file=2")
}

func TestStageOneFile(t *testing.T) {
	createFiles(t, "src/a=1", "src/b=2", "src/c=3")
	wd := getWorkDir()
	must(t, os.Symlink("c", "src/link"))
	for _, spec := range []Spec{
		{External: wd + "/src/a", Path: wd + "/dst"},
		{External: wd + "/src/link", Path: wd + "/dst/link"},
		{Out: true, Path: wd + "/src/b", External: wd + "/dst"},
	} {
		_, err := runStaging(t.Context(), spec)
		must(t, err, stage.Check(t.Context(), spec))
	}
	checkFiles(t, "dst", "a=1", "b=2", "link=3")
}

func TestFindLogsFollowsPipes(t *testing.T) {
	createFiles(t, "input=")
	cmd := exec.Command("sh", "-c", "cat | tee log 3<input")
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	must(t, inErr, outErr, cmd.Start())
	fmt.Fprintln(in)
	_, err := io.CopyN(io.Discard, out, 1)
	logs := findLogs(fmt.Sprintf("/proc/%d/fd/0", cmd.Process.Pid))
	must(t, err, in.Close(), cmd.Wait())
	// The commands also have the descriptors that the test has inherited, such as a lock file.
	logs = slices.DeleteFunc(logs, func(name string) bool { return !strings.HasPrefix(name, getWorkDir()) })
	if want := []string{getWorkDir() + "/log"}; !slices.Equal(logs, want) {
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
		"set/dir/": object("dir/", len("placeholder")) + object("dir/f", 0),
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

func TestBucketSources(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(serveMarkers))
	defer server.Close()
	createFiles(t)
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL_S3": server.URL, "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "s", "AWS_REGION": "near",
	} {
		t.Setenv(name, value)
	}
	for _, source := range []string{"set", "set/dir/f"} {
		_, err := runStaging(t.Context(), Spec{External: "s3://bucket/" + source, Path: getWorkDir() + "/dst"})
		must(t, err)
	}
	checkFiles(t, "dst", "dir/f=", "empty=", "f=")
	if names, _ := filepath.Glob("dst/[ht]*"); fmt.Sprint(names) != "[dst/hadoop dst/typed]" {
		t.Errorf("empty directories: %q", names)
	}
	err := stage.Check(t.Context(), Spec{Out: true, Path: "/", External: "s3://bucket/out"})
	if err == nil || !strings.Contains(err.Error(), "cannot write") {
		t.Errorf("read-only bucket: %v", err)
	}
}

// Any user who may read an attached tree can have its fetcher asked for any path.
func TestSourceStaysInside(t *testing.T) {
	createFiles(t, "src/d/f=1", "src/private/f=2", "secret=3")
	dir, _ := os.Getwd()
	must(t, os.Symlink("..", "src/up"))
	job := &JobPaths{Excluded: []string{dir + "/src/private"}}
	plan, err := PlanSource(t.Context(), Spec{External: dir + "/src", Job: job})
	must(t, err)
	s, err := plan.Open()
	must(t, err)
	for _, name := range []string{
		"d/f", "..", "../secret", "d/../../secret", "up/secret", dir + "/secret", "private/f", "", "/",
	} {
		if found, err := s.Find(t.Context(), name); err != nil || (len(found) == 1) != (name == "d/f") {
			t.Errorf("Find(%q) = %v, %v", name, found, err)
		}
	}
	for _, name := range []string{"..", "up", "private", "/", "d/../.."} {
		if list, err := s.List(t.Context(), name, func() {}); err == nil {
			t.Errorf("List(%q) = %v", name, list)
		}
	}
}

func TestSourceSharesNoMoreThanTheHost(t *testing.T) {
	createFiles(t, "src/denied=1", "src/open=1", "home/sub/token=1")
	must(t, os.Chmod("home", 0o700), os.Chmod("src/denied", 0o604), os.Chmod("src/open", 0o644),
		os.Symlink("../home/sub/token", "src/private"), os.Symlink("/etc/passwd", "src/public"))
	plan, err := PlanSource(t.Context(), Spec{External: getWorkDir() + "/src", Path: "/data"})
	must(t, err)
	s, err := plan.Open()
	must(t, err)
	for name, want := range map[string]posix.Mode{"denied": 0o600, "open": 0o644, "private": 0o600, "public": 0o644} {
		if found, err := s.Find(t.Context(), name); len(found) != 1 || found[0].Mode.Perm() != want {
			t.Errorf("%s: %v, %v; want mode %o", name, found, err, want)
		}
	}
}
