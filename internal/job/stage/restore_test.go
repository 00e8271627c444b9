package stage

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/store/s3"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/stub"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/tier"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestMain(m *testing.M) {
	sandbox.Enter()
	m.Run()
}

// modelFile is one name in a generated tree. Its path is the one that the job sees.
type modelFile struct {
	store.Entry
	data  []byte // contents, or the target of a symlink
	first string // the first name of the same inode
}

// trickyNames mean something to a stage-in or to another program, but nothing to a restore.
var trickyNames = []string{
	".benchfs", ".benchfs_", "x_$folder$", "a b+%é", "f.benchfs-conflict-01234567", "benchfs-partial-1",
	".benchfs-stage-0123456789abcdef-journal", ".benchfs-stage-0123456789abcdef-0123456789abcdef-0123456789abcdef",
}

// generateTree returns a tree in which each directory precedes its entries.
func generateTree(rng *rand.Rand, names []string) []modelFile {
	generateEntry := func(name string, fileType fs.FileMode) store.Entry {
		perms := []posix.Mode{0, 0o555, 0o7777, posix.Mode(rng.IntN(0o10000))}
		mode := fileType | filemode.FromPosix(perms[rng.IntN(len(perms))])&^fs.ModeType
		return store.Entry{Path: name, Mode: mode, Mtime: posix.Time(rng.Int64N(2e18))}
	}

	// A top that its owner cannot enter could have no work area.
	tree := []modelFile{{Entry: generateEntry(".", fs.ModeDir), first: "."}}
	tree[0].Mode |= 0o500
	dirs := []string{"."}

	types := []fs.FileMode{0, 0, 0, fs.ModeDir, fs.ModeDir, fs.ModeSymlink, fs.ModeNamedPipe, fs.ModeSocket}
	targets := []string{"/etc/passwd", "../../..", "./none//", ".benchfs", "\xff"}
	for range 40 {
		name := path.Join(dirs[rng.IntN(len(dirs))], names[rng.IntN(len(names))])
		if slices.ContainsFunc(tree, func(f modelFile) bool { return f.Path == name }) {
			continue
		}

		f := modelFile{Entry: generateEntry(name, types[rng.IntN(len(types))]), first: name}
		other := &tree[rng.IntN(len(tree))]
		switch {
		case !other.Mode.IsDir() && rng.IntN(3) == 0:
			other.LinkGroup = fmt.Sprint(xxhash.Sum64String(other.first))
			f = *other
			f.Path = name
		case f.Mode.IsDir():
			dirs = append(dirs, name)
		case f.IsSymlink():
			f.Mode = fs.ModeSymlink | fs.ModePerm
			f.data = []byte(targets[rng.IntN(len(targets))])
		case f.Mode.IsRegular():
			f.data = treetest.RandomBytes(rng.IntN(2) * rng.IntN(100_000))
		}
		tree = append(tree, f)
	}
	return tree
}

// addLargeFile adds one of several segments that its owner cannot read.
func addLargeFile(tree []modelFile) []modelFile {
	e := store.Entry{Path: "large", Mode: fs.ModeSetuid | 0o111, Mtime: 1}
	return append(tree, modelFile{Entry: e, data: treetest.RandomBytes(2*store.SegmentBytes + 1), first: e.Path})
}

// notRestored are files at the destination that are no part of the drained state.
var notRestored = []string{store.WorkDirTag, "survivors/f"}

func writeToDirectory(t *testing.T, tree []modelFile) string {
	top := treetest.Create(t, notRestored[0]+"=", notRestored[1]+"=")
	var local filetree.Local
	for _, f := range tree[1:] {
		name := store.Escape(f.Path)
		switch {
		case f.first != f.Path:
			treetest.Must(t, os.Link(store.Escape(f.first), name))
		case f.Mode.IsDir():
			treetest.Must(t, os.Mkdir(name, 0o700))
		case f.IsSymlink():
			treetest.Must(t, os.Symlink(string(f.data), name))
		case f.IsSpecial():
			treetest.Must(t, local.Mknod(name, filemode.ToPosix(f.Mode), 0))
		default:
			treetest.Must(t, os.WriteFile(name, f.data, 0o600))
		}
	}

	for _, f := range slices.Backward(tree) {
		treetest.Must(t, local.Lchtimes(store.Escape(f.Path), time.Time{}, f.Mtime.Time()))
		if !f.IsSymlink() {
			treetest.Must(t, os.Chmod(store.Escape(f.Path), f.Mode))
		}
	}
	return top
}

func writeToBucket(t *testing.T, url string, tree []modelFile) {
	location, err := access.Locate(t.Context(), url)
	treetest.Must(t, err)
	s, err := access.Open(location)
	treetest.Must(t, err)

	for _, f := range tree {
		f.Path = store.Escape(f.Path)
		_, err := s.(*s3.Bucket).Put(t.Context(), f.Entry, f.data)
		treetest.Must(t, err)
	}
	for _, name := range notRestored {
		_, err := s.(*s3.Bucket).Put(t.Context(), store.Entry{Path: name}, nil)
		treetest.Must(t, err)
	}
}

// checkTree compares the files that locate names with the model, and returns their attributes by path. It makes them
// all accessible as it goes.
func checkTree(t *testing.T, fsys filetree.FS, locate func(string) string, tree []modelFile) map[string]posix.Attr {
	t.Helper()
	attrs := map[string]posix.Attr{}
	firstNames := map[posix.Ino]string{}
	for _, f := range tree {
		name := locate(f.Path)
		info, err := fsys.Lstat(name)
		treetest.Must(t, err)

		a := filetree.Attr(info)
		firstNames[a.Ino] = cmp.Or(firstNames[a.Ino], f.Path)
		if firstNames[a.Ino] != f.first {
			t.Errorf("%q has the inode of %q, want that of %q", name, firstNames[a.Ino], f.first)
		}
		if f.first != f.Path {
			attrs[f.Path] = attrs[f.first]
			continue
		}
		attrs[f.Path] = a

		if !f.IsSymlink() {
			treetest.Must(t, fsys.Chmod(name, 0o700))
		}
		var data []byte
		if a.Released {
			data = fsys.(restoredFS).readStub(a)
		} else if f.IsSymlink() || f.Mode.IsRegular() {
			data, err = store.ReadAll(t.Context(), dir.NewTree(fsys, "", store.Options{}), name)
			treetest.Must(t, err)
		}
		if info.Mode() != f.Mode || a.Mtime != f.Mtime || !bytes.Equal(data, f.data) {
			t.Errorf("%q is %v %d %.9q, want %v %d %.9q", name, info.Mode(), a.Mtime, data, f.Mode, f.Mtime, f.data)
		}
	}
	return attrs
}

// readStub returns what a fetcher would deliver for a released file.
func readStub(t *testing.T, fsys *client.FS, l store.Location, a posix.Attr) []byte {
	found, err := stub.Find(t.Context(), volume.Unwrap(fsys), []posix.Ino{a.Ino})
	treetest.Must(t, err)
	s := found[0].Stub
	if s.Source != string(DestinationSecret(l).ID()) {
		t.Errorf("%+v names another source", s)
	}

	plan, err := PlanDestination(t.Context(), l, "")
	treetest.Must(t, err)
	source, err := plan.Open()
	treetest.Must(t, err)
	data := make([]byte, a.Size)
	whole := &wire.Blob{Path: s.Path, Version: s.Version, Size: a.Size, Len: a.Size}
	treetest.Must(t, source.Read(t.Context(), whole, data))
	return data
}

// restoredFS is a cluster whose released files are at a destination.
type restoredFS struct {
	filetree.FS
	readStub func(posix.Attr) []byte
}

// isOpenable reports whether the owner of a tree can open a file without changing a mode.
func isOpenable(tree []modelFile, f modelFile) bool {
	isInTheWay := func(dir modelFile) bool { return dir.Mode&0o100 == 0 && strings.HasPrefix(f.Path, dir.Path+"/") }
	return f.Mode&0o400 != 0 && !slices.ContainsFunc(tree, isInTheWay)
}

// checkRestore restores a tree into a new directory. Depending on n, that follows a canceled attempt or a complete one.
func checkRestore(t *testing.T, fsys *client.FS, external string, tree []modelFile, n int) {
	t.Helper()
	spec := Spec{Out: true, Drain: true, External: external, Path: fmt.Sprint("/job", n)}
	location, err := access.Locate(t.Context(), external)
	treetest.Must(t, err)
	o := RestoreOptions{Omit: []string{"survivors"}}
	if n%3 != 0 {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		if n%3 == 1 {
			o.Record = func(manifest.Entry, posix.Attr) { cancel() }
		}
		if _, err := Restore(ctx, fsys, spec, location, o); !errors.Is(err, ctx.Err()) {
			t.Fatalf("first attempt: %v", err)
		}
	}

	records := map[string]manifest.State{}
	o.Record = func(e manifest.Entry, a posix.Attr) { records[e.Path] = manifest.HashState(&a) }
	p, err := Restore(t.Context(), fsys, spec, location, o)
	if err != nil || p.Files != p.TotalFiles || p.Bytes != p.TotalBytes || len(p.Warnings()) > 0 {
		t.Fatalf("%+v, %v", p, err)
	}

	cluster := restoredFS{
		FS:       filetree.NewRemote(t.Context(), fsys),
		readStub: func(a posix.Attr) []byte { return readStub(t, fsys, location, a) },
	}
	attrs := checkTree(t, cluster, func(name string) string { return path.Join(spec.Path, name) }, tree)
	for name, a := range attrs {
		if records[store.Escape(name)] != manifest.HashState(&a) {
			t.Errorf("%q is not recorded with its final attributes", name)
		}
	}
	for _, f := range tree {
		want := f.Mode.IsRegular() && len(f.data) > 0 && (spec.IsS3() || isOpenable(tree, f))
		if got := attrs[f.Path].Released; got != want && f.LinkGroup == "" { // any name of a link may decide
			t.Errorf("%q: released is %v", f.Path, got)
		}
	}

	var found []string
	treetest.Must(t, filetree.Walk(cluster, spec.Path, func(name string, _ fs.FileInfo, err error) error {
		found = append(found, name)
		return err
	}))
	if len(found) != len(tree) || len(records) != len(tree) {
		t.Errorf("want %d entries, but recorded %d and found %d: %q", len(tree), len(records), len(found), found)
	}
}

func startCluster(t *testing.T) *client.FS {
	c := simulate.Up(t, 1, 1, store.SegmentBytes)
	t.Cleanup(c.Down)

	fsys := c.Client()
	t.Cleanup(func() { treetest.Must(t, fsys.Close()) })
	return fsys
}

func TestRestoreCopiesWhatIsMostlyHoles(t *testing.T) {
	const size = 2 * wire.SourceChunkBytes
	dir := treetest.Create(t, "hollow=data")
	treetest.Must(t, os.WriteFile("half", treetest.RandomBytes(size/2), 0o644))
	treetest.Must(t, os.Truncate("hollow", size), os.Truncate("half", size))

	attrs := map[string]posix.Attr{}
	o := RestoreOptions{Record: func(e manifest.Entry, a posix.Attr) { attrs[e.Path] = a }}
	location := store.Location{Path: store.RawString(dir)}
	_, err := Restore(t.Context(), startCluster(t), Spec{External: dir, Path: "/out"}, location, o)
	if err != nil || attrs["hollow"].Released || attrs["hollow"].Size != size || !attrs["half"].Released {
		t.Errorf("%+v, %v", attrs, err)
	}
}

// Storage such as sshfs shows a sparse file as one that is full of zeros.
func TestRestoreLeavesZerosAsHoles(t *testing.T) {
	const size = 2 * wire.SourceChunkBytes
	data := make([]byte, size)
	data[0] = 1

	dir := treetest.Create(t, store.WorkDirTag+"= locked=")
	treetest.Must(t, os.WriteFile("locked", data, 0), os.Chmod("locked", 0))

	fsys := startCluster(t)
	location := store.Location{Path: store.RawString(dir)}
	_, err := Restore(t.Context(), fsys, Spec{External: dir, Path: "/out"}, location, RestoreOptions{})
	treetest.Must(t, err, fsys.Chmod("/out/locked", 0o600))

	if got, err := fsys.ReadFile("/out/locked"); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the copy differs, or cannot be read: %d bytes, %v", len(got), err)
	}

	info, err := fsys.Stat("/out/locked")
	treetest.Must(t, err)
	if allocated := filetree.Attr(info).Blocks * 512; allocated > size/4 {
		t.Errorf("the copy takes %d of %d bytes", allocated, size)
	}
}

func TestRestoreFromDirectoryIsExact(t *testing.T) {
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	fsys := startCluster(t)
	names := slices.Concat(trickyNames, []string{"\xff\n", strings.Repeat("n", posix.NameMax)})

	for n := range 12 {
		tree := generateTree(rng, names)
		if n == 0 {
			tree = addLargeFile(tree)
		}
		checkRestore(t, fsys, writeToDirectory(t, tree), tree, n)

		// The source must be as it was.
		checkTree(t, filetree.Local{}, store.Escape, tree)
		treetest.Check(t, store.WorkDir, "README=")
	}
}

func TestRestoreFromS3IsExact(t *testing.T) {
	tier.Require(t, tier.E2E)
	endpoint, _ := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL_S3", endpoint)
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	fsys := startCluster(t)

	// The whole bucket comes first, while it has nothing else.
	for n, prefix := range []string{"", "/run", "/runs/2"} {
		tree := generateTree(rng, trickyNames)
		if n == 0 {
			tree = addLargeFile(tree)
		}
		url := store.S3Scheme + s3server.Bucket + prefix
		writeToBucket(t, url, tree)
		checkRestore(t, fsys, url, tree, n)
	}

	// The first job finds no prefix at all.
	spec := Spec{External: store.S3Scheme + s3server.Bucket + "/new", Path: "/"}
	location, err := access.Locate(t.Context(), spec.External)
	treetest.Must(t, err)
	_, err = Restore(t.Context(), fsys, spec, location, RestoreOptions{})
	treetest.Must(t, err)
}

func TestCheckLeavesADrainedTopAlone(t *testing.T) {
	tree := []modelFile{{Path: ".", Mode: fs.ModeDir | 0o555, Mtime: 1, first: "."}}
	spec := Spec{Out: true, Drain: true, External: writeToDirectory(t, tree)}
	treetest.Must(t, Check(t.Context(), spec, func(string) {}))
	checkTree(t, filetree.Local{}, store.Escape, tree)
}
