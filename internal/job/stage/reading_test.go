package stage

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/store/s3"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/tier"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// shown is what a job sees of one name.
type shown struct {
	mode  fs.FileMode
	mtime posix.Time // 0 if the source has none
	data  string
}

type reading map[string]shown

var impliedDir = shown{mode: fs.ModeDir | 0o755}

func (want reading) check(t *testing.T, how string, got reading) {
	t.Helper()
	all := maps.Clone(want)
	maps.Copy(all, got)
	for name := range all {
		g := got[name]
		if want[name] == impliedDir {
			g.mtime = 0
		}
		if g != want[name] {
			t.Fatalf("%s shows %q as %.60q, want %.60q", how, name, fmt.Sprint(g), fmt.Sprint(want[name]))
		}
	}
}

func openSource(t *testing.T, external string) (_ *Source, warnings *strings.Builder) {
	plan, err := PlanSource(t.Context(), Spec{External: external, Path: "/data", Job: &JobPaths{IsPrivate: true}})
	treetest.Must(t, err)
	s, err := plan.Open()
	treetest.Must(t, err)

	warnings = new(strings.Builder)
	s.Warn = func(line string) { fmt.Fprintln(warnings, line) }
	return s, warnings
}

func openBucket(t *testing.T, url string) *s3.Bucket {
	location, err := access.Locate(t.Context(), url)
	treetest.Must(t, err)
	s, err := access.Open(location)
	treetest.Must(t, err)
	return s.(*s3.Bucket)
}

func listSource(t *testing.T, s *Source, dir string) (list []wire.SourceEntry, _ error) {
	err := s.Scan(t.Context(), dir, nil, func(page []wire.SourceEntry) { list = append(list, page...) })
	return list, err
}

func readSource(t *testing.T, s *Source, name string, e wire.SourceEntry) (string, error) {
	data := make([]byte, e.Size)
	err := s.Read(t.Context(), &wire.Blob{Path: name, Version: e.Version, Size: e.Size, Len: e.Size}, data)
	return string(data), err
}

// readAttached also checks that looking up a name agrees with the listing.
func readAttached(t *testing.T, s *Source, dir string) reading {
	list, err := listSource(t, s, dir)
	treetest.Must(t, err)

	r := reading{}
	for _, e := range list {
		name := path.Join(dir, e.Name)
		found, err := s.Find(t.Context(), name)
		if _, isRepeated := r[name]; isRepeated || len(found) != 1 || found[0] != e {
			t.Fatalf("%q is listed as %+v (again: %v), and found as %+v, %v", name, e, isRepeated, found, err)
		}

		data := e.Version
		if e.Mode.IsRegular() {
			data, err = readSource(t, s, name, e)
			treetest.Must(t, err)
		} else if e.Mode.IsDir() {
			maps.Copy(r, readAttached(t, s, name))
		}
		r[name] = shown{filemode.FromPosix(e.Mode), e.Mtime, data}
	}
	return r
}

func readCopy(t *testing.T, fsys filetree.FS, top string) reading {
	r := reading{}
	treetest.Must(t, filetree.Walk(fsys, top, func(name string, info fs.FileInfo, err error) error {
		if err != nil || name == top || store.IsTemp(name) { // a copy with failures keeps its journal
			return err
		}

		// The file that writeToBucket puts among the survivors has no permissions, so only root could read it.
		var data []byte
		if !info.IsDir() && info.Mode().Perm() != 0 {
			data, err = store.ReadAll(t.Context(), dir.NewTree(fsys, "", store.Options{}), name)
		}
		r[name[len(top)+1:]] = shown{info.Mode(), posix.TimeOf(info.ModTime()), string(data)}
		return err
	}))
	return r
}

// checkNamed allows for the limit on the names in one output.
func checkNamed(t *testing.T, how, output string, names []string) {
	t.Helper()
	unnamed := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return strings.Contains(output, name) })
	if len(names)-len(unnamed) < min(len(names), maxFailuresListed) || len(names) == 0 && output != "" {
		t.Fatalf("%s does not name %q: %s", how, unnamed, output)
	}
}

func TestGeneratedTreesReadAlike(t *testing.T) {
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	fsys := startCluster(t)
	startFakeBucket(t)
	names := []string{"x", "y", "x_$folder$", "_$folder$", "a b+%é", store.JournalName(store.Location{})}

	for n := range 8 {
		tree := generateTree(rng, names)
		want := reading{".": {}}
		var omitted []string
		for i := range tree {
			// Only a restore reads what its owner may not, and keeps a link that leaves the tree.
			f := &tree[i]
			f.Mode = f.Mode.Type() | f.Mode.Perm() | 0o500
			if f.IsSymlink() {
				f.data = fmt.Append(nil, "target", len(f.data))
			}

			switch _, hasParent := want[path.Dir(f.Path)]; {
			case !hasParent:
			case f.IsSpecial() || store.IsTemp(f.Path):
				omitted = append(omitted, f.Path)
			default:
				want[f.Path] = shown{f.Mode, f.Mtime, string(f.data)}
			}
		}
		delete(want, ".")

		external := fmt.Sprint("s3://bucket/", n)
		if n%2 == 0 {
			writeToBucket(t, external, tree)
		} else {
			external = writeToDirectory(t, tree)
		}
		check := func(how string, got reading, output string) {
			maps.DeleteFunc(got, func(name string, _ shown) bool { return filetree.Contains("survivors", name) })
			want.check(t, how, got)
			checkNamed(t, how, output, omitted)
		}

		s, warnings := openSource(t, external)
		attached := readAttached(t, s, ".")
		check("attach", attached, warnings.String())

		spec := Spec{External: external, Path: fmt.Sprint("/in", n)}
		p, err := Run(t.Context(), fsys, spec, nil, nil)
		treetest.Must(t, err)
		copied := readCopy(t, filetree.NewRemote(t.Context(), fsys), spec.Path)
		check("stage-in", copied, strings.Join(p.Warnings(), "\n"))

		checkRestore(t, fsys, external, tree, 3*n)
		if !spec.IsS3() {
			checkTree(t, filetree.Local{}, store.Escape, tree)
		}
	}
}

// interpretKeys is the oracle for small objects of other programs. It adds what is below a prefix to r, and returns
// what cannot be shown.
func interpretKeys(objects map[string]fakeObject, prefix string, r reading) (omitted []string) {
	isDir := map[string]bool{}
	files := map[string]fakeObject{}
	for key, o := range objects {
		rest, isBelow := strings.CutPrefix(key, prefix)
		name, _, hasSlash := strings.Cut(rest, "/")
		switch {
		case !isBelow || rest == "" || rest == "_$folder$":
		case hasSlash:
			isDir[name] = true
		case strings.HasSuffix(name, "_$folder$") || o.header != nil:
			isDir[strings.TrimSuffix(name, "_$folder$")] = true
		default:
			files[name] = o
		}
	}

	isValid := func(name string) bool { return name != "" && name != "." && name != ".." && len(name) < 256 }
	for name, o := range files {
		if !isValid(name) {
			omitted = append(omitted, prefix+name)
		} else {
			r[prefix+name] = shown{0o644, posix.TimeOf(o.modified), o.data}
		}
	}
	for name := range isDir {
		if !isValid(name) || files[name].data != "" {
			omitted = append(omitted, prefix+name)
		} else {
			r[prefix+name] = impliedDir
			omitted = append(omitted, interpretKeys(objects, prefix+name+"/", r)...)
		}
	}
	return omitted
}

func TestGeneratedKeysReadAlike(t *testing.T) {
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	fsys := startCluster(t)
	b := startFakeBucket(t)
	parts := []string{"a", "a", "a", "a.b", "a_$folder$", "_$folder$", "é +%", "", ".", "..", strings.Repeat("n", 256)}

	for n := range 20 {
		b.update(func() { clear(b.objects) })
		for range 8 {
			key := "top"
			for range 1 + rng.IntN(3) {
				key += "/" + parts[rng.IntN(len(parts))]
			}

			b.advance(time.Second)
			if rng.IntN(8) == 0 {
				b.put(key, "", http.Header{"Content-Type": {"application/x-directory"}})
			} else {
				b.put(key, strings.Repeat(key, rng.IntN(2)), nil)
			}
		}
		want := reading{}
		omitted := interpretKeys(b.objects, "", want)

		s, warnings := openSource(t, "s3://bucket")
		want.check(t, "attach", readAttached(t, s, "."))
		checkNamed(t, "attach", warnings.String(), omitted)

		spec := Spec{External: "s3://bucket", Path: fmt.Sprint("/in", n)}
		_, err := Run(t.Context(), fsys, spec, nil, nil)
		want.check(t, "stage-in", readCopy(t, filetree.NewRemote(t.Context(), fsys), spec.Path))
		checkNamed(t, "stage-in", strings.TrimSuffix(fmt.Sprint(err), "<nil>"), omitted)
	}
}

// The keys of one name are on different pages, and requests fail in between.
func TestListingCostsRequestsPerPage(t *testing.T) {
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	b := startFakeBucket(t)
	want := map[string]bool{"a": true} // whether it is a directory
	b.put("set/a", "", nil)
	b.put("set/a/f", "", nil)
	for i := range 3000 {
		name := fmt.Sprint("a.", i)
		want[name] = rng.IntN(2) == 0
		b.put("set/"+name, "", nil)
		if want[name] {
			b.put("set/"+name+[]string{"/f", "_$folder$"}[rng.IntN(2)], "", nil)
		}
	}

	s, _ := openSource(t, "s3://bucket/set")
	for _, limit := range []int{50, 55} {
		var list []wire.SourceEntry
		requests := b.countRequests(func() {
			visit := func(page []wire.SourceEntry) { list = append(list, page...) }
			treetest.Must(t, s.Scan(t.Context(), ".", func(error) bool { return true }, visit))
		})

		got := map[string]bool{}
		for _, e := range list {
			got[e.Name] = e.Mode.IsDir()
		}
		if len(list) != len(want) || !maps.Equal(got, want) || requests > limit {
			t.Errorf("%d requests have listed %d entries, want %d", requests, len(list), len(want))
		}
		b.update(func() { b.refused = map[string]bool{} })
	}
}

// All objects have the same bytes, and so the same ETag.
func TestManifestIsOnlyACache(t *testing.T) {
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	b := startFakeBucket(t)
	bucket := openBucket(t, "s3://bucket/run")
	want := reading{}
	recorded := manifest.Manifest{}
	putForeign := func(name string) {
		b.put("run/d/"+name, "same", nil)
		delete(recorded, "d/"+name)
		want[name] = shown{0o644, posix.TimeOf(b.now), "same"}
	}
	putOwn := func(name string) {
		modes := []fs.FileMode{0o600, 0o755, fs.ModeSymlink | fs.ModePerm}
		e := store.Entry{Path: "d/" + name, Mode: modes[rng.IntN(len(modes))], Mtime: posix.Time(rng.Int64())}
		version, err := bucket.Put(t.Context(), e, []byte("same"))
		treetest.Must(t, err)
		want[name] = shown{e.Mode, e.Mtime, "same"}
		recorded[e.Path] = manifest.Entry{Path: e.Path, Mode: e.Mode, Mtime: e.Mtime, Version: version, Target: "same"}
	}

	// A job adds its results to an old dataset.
	const files = 2 * s3.MaxExamined
	for i := range files {
		putForeign(fmt.Sprint("old", i))
	}
	b.advance(24 * time.Hour)
	for i := range files {
		putOwn(fmt.Sprint(i))
	}
	treetest.Must(t, bucket.MarkDir(t.Context(), "d", b.now))

	s, _ := openSource(t, "s3://bucket/run/d")
	check := func(when string, limit int) {
		t.Helper()
		if n := b.countRequests(func() { _, _ = listSource(t, s, ".") }); n > limit {
			t.Errorf("%s, a listing takes %d requests, want at most %d", when, n, limit)
		}
		want.check(t, "attach "+when, readAttached(t, s, "."))
	}
	number := 0
	writeManifest := func() {
		number++
		putManifest(t, b, "run/", number, slices.Collect(maps.Values(recorded)))
	}
	check("without a manifest", 2*files)

	b.advance(time.Minute)
	writeManifest()
	check("with a manifest", 4)

	for i := range 5 {
		putOwn(fmt.Sprint(i))
		putForeign(fmt.Sprint(10 + i))
	}
	b.update(func() { delete(b.objects, "run/d/20") })
	delete(want, "20")
	check("with a stale manifest", 20)

	writeManifest()
	putOwn("0")
	check("after two uploads in one second", 20)

	b.update(func() {
		for key, o := range b.objects {
			if strings.Contains(key, manifest.FilePrefix) {
				data := []byte(o.data)
				data[rng.IntN(len(data))]++
				o.data = string(data)
				b.objects[key] = o
			}
		}
	})
	check("with a corrupt manifest", 2*files)
}

// Another user may list a destination, and write only beside it.
func TestForgedManifestAboveALocation(t *testing.T) {
	b := startFakeBucket(t)
	bucket := openBucket(t, "s3://bucket/run")
	treetest.Must(t, bucket.MarkDir(t.Context(), ".", b.now))

	lies := []manifest.Entry{{Mode: fs.ModeSetuid | 0o755, LinkGroup: "one"}, {Mode: fs.ModeSymlink, Target: "/tmp"}}
	var forged []manifest.Entry
	for i := range s3.MaxExamined + 1 {
		e := lies[i%2]
		e.Path = fmt.Sprint("run/", i)
		e.Version = strings.Trim(fakeObject{data: "data"}.etag(), `"`)
		b.put(e.Path, "data", nil)
		forged = append(forged, e)
	}
	b.advance(time.Minute)
	putManifest(t, b, "", 0, forged)

	s, _ := openSource(t, "s3://bucket/run")
	list, err := listSource(t, s, ".")
	if err != nil || slices.ContainsFunc(list, func(e wire.SourceEntry) bool { return e.Mode.Perm() != 0o644 }) {
		t.Errorf("attach shows a forged mode, or fails: %v", err)
	}

	// Now the forged manifest is in the work area of the destination that has written the directory.
	_, err = openBucket(t, "s3://bucket").Put(t.Context(), store.NewImpliedDir("run"), nil)
	treetest.Must(t, err)
	list, err = listSource(t, s, ".")
	if err != nil || slices.ContainsFunc(list, func(e wire.SourceEntry) bool { return !e.Mode.IsRegular() }) {
		t.Errorf("attach shows a forged link, or fails: %v", err)
	}

	drained, err := new(access.Opener).Open(s.plan.Route.Source, store.Options{Drained: true})
	treetest.Must(t, err)
	treetest.Must(t, drained.List(t.Context(), ".", func(page []store.Entry) {
		if slices.ContainsFunc(page, func(e store.Entry) bool { return e.Mode != 0o644 || e.LinkGroup != "" }) {
			t.Error("a restore gets forged attributes")
		}
	}))
}

func putManifest(t *testing.T, b *fakeBucket, top string, number int, entries []manifest.Entry) {
	data, err := manifest.Encode(manifest.Change{Entries: entries})
	treetest.Must(t, err)
	b.put(fmt.Sprintf("%s.benchfs/manifest.drain.0.%d.test", top, number), string(data), nil)
}

func TestLinkNeverReadsAsItsTarget(t *testing.T) {
	startFakeBucket(t).put("copy/link", "target", http.Header{"X-Amz-Meta-Benchfs-Type": {"symlink"}})
	s, _ := openSource(t, "s3://bucket/copy")
	list, err := listSource(t, s, ".")
	treetest.Must(t, err)

	if data, err := readSource(t, s, "link", list[0]); !errors.Is(err, errUnlistedLink) {
		t.Errorf("read %q, %v", data, err)
	}
}

func TestOnlyNewBytesBreakARead(t *testing.T) {
	for _, tt := range []struct {
		before, change string
		want           error
	}{
		{":", "ln f g", nil},
		{":", "chmod 400 f", nil},
		{"ln f g", "rm g", nil},
		{"ln f g", "ln f h; rm g", nil},
		{"ln f g", "mv g h", nil},
		{":", "ln f g; rm g", nil},
		{":", "mv f g; mv g f", nil},
		{":", "touch -a f", nil},
		{":", "printf new >g; touch -d @1 g; mv g f", store.ErrChanged},
		{":", "printf new >f; ln f g", store.ErrChanged},
		{"ln f g", "printf new >g", store.ErrChanged},
		{"ln f g", "printf longer >g; touch -d @1 g", store.ErrChanged},
		{"ln f g", "printf new >h; touch -d @1 h; ln -f h f", store.ErrChanged},
	} {
		s, _ := openSource(t, treetest.Create(t, "f=old"))
		const awaitTick = `; until touch now; [ "$(stat -c %z now)" != "$(stat -c %z f)" ]; do :; done`
		treetest.Must(t, exec.Command("sh", "-ec", "touch -d @1 f; "+tt.before+awaitTick).Run())
		found, findErr := s.Find(t.Context(), "f")
		listed, statErr := s.tree.Stat(t.Context(), "f")
		treetest.Must(t, findErr, statErr, exec.Command("sh", "-ec", tt.change).Run())

		_, readErr := readSource(t, s, "f", found[0])
		if copyErr := s.tree.CheckUnchanged(t.Context(), &listed); readErr != tt.want || copyErr != tt.want {
			t.Errorf("%+v: a read yields %v, and a copy %v", tt, readErr, copyErr)
		}
	}
}

func TestServerWithoutCopiesIsRefused(t *testing.T) {
	startFakeBucket(t)
	_, err := openBucket(t, "s3://bucket/run").Check(t.Context(), store.WorkDir)
	if err == nil || !strings.Contains(err.Error(), "CopyObject") {
		t.Errorf("got %v", err)
	}
}

func TestVanishedDirectoryIsNotEmpty(t *testing.T) {
	b := startFakeBucket(t)
	b.put("set/gone.txt", "", nil)
	b.put("set/empty_$folder$", "", nil)
	s, _ := openSource(t, "s3://bucket/set")
	for dir, want := range map[string]error{"gone": fs.ErrNotExist, "empty": nil} {
		if _, err := listSource(t, s, dir); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", dir, err, want)
		}
	}
}
