package publish

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/golden"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/tier"
)

// parseModel takes words of the form PATH=DATA, oldest first.
func parseModel(text string) model {
	m := model{".": {id: ".", mode: fs.ModeDir | 0o755}}
	for i, word := range strings.Fields(text) {
		name, data, _ := strings.Cut(word, "=")
		m[name] = node{id: name, mode: 0o644, mtime: posix.Time(i+1) * 1e9, data: []byte(data)}

		for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
			m[dir] = node{id: dir, mode: fs.ModeDir | 0o755}
		}
	}
	return m
}

var conflictPattern = regexp.MustCompile(`\.benchfs-conflict-\w+`)

// expectFiles takes the format of parseModel, sorted, with ~ for the suffix of a conflict.
func (s *site) expectFiles(want string) {
	s.t.Helper()
	m := s.read()

	var words []string
	for _, name := range m.listPaths() {
		if m[name].mode.IsRegular() {
			words = append(words, conflictPattern.ReplaceAllString(name, "~")+"="+string(m[name].data))
		}
	}

	if got := strings.Join(words, " "); got != want {
		s.t.Errorf("the destination has %s, want %s", got, want)
	}
}

func expectError(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func TestLockFiles(t *testing.T) { testLockFiles(t, local) }

func testLockFiles(t *testing.T, k kind) {
	s := newSite(t, k)
	resume := Options{Job: "first", Exclusive: true, Successor: true}
	first := s.drain("first")
	first.publish(parseModel("a=1"), "")
	staged := first.stage(node{mode: 0o644, data: []byte("x")})

	// None of these disturbs the drain.
	s.recover()
	out := s.open(Options{Job: "first"})
	_, err := Undo(out.ctx, s.location, "typo")
	expectError(t, err, ErrNotKept)
	must(t, out.Close(out.ctx, false), first.CheckOwner(first.ctx))

	successor := s.open(resume)
	expectError(t, first.Discard(first.ctx, []string{staged}), ErrSuperseded)
	must(t, first.Close(first.ctx, false))
	if sizes, err := successor.ListStaged(successor.ctx); !maps.Equal(sizes, map[string]int64{staged: 1}) {
		t.Errorf("the successor finds %v, %v", sizes, err)
	}

	second := s.drain("second")
	expectError(t, successor.CheckOwner(successor.ctx), ErrSuperseded)
	_, err = s.openAs(&actor{}, resume)
	expectError(t, err, ErrSuperseded)

	second.end()
	_, err = s.openAs(&actor{}, resume)
	expectError(t, err, ErrSuperseded)
}

func TestExactlyOneNewcomerWins(t *testing.T) {
	for point := 0; ; point++ {
		s := newSite(t, local)
		old := s.drain("old")
		crashAfterRecord(old.actor, 1)
		_, _ = commitAll(parseModel("a=1 b=2"), "", old)

		var fast *job
		a := &actor{}
		a.interrupt(point, func(operation) error {
			fast = s.drain("fast")
			return nil
		})

		slow, err := s.openAs(a, Options{Job: "slow", Exclusive: true})
		if fast == nil {
			return
		}
		if err == nil {
			err = slow.CheckOwner(slow.ctx)
		}

		expectError(t, err, ErrSuperseded)
		must(t, fast.CheckOwner(fast.ctx))
		s.expectFiles("a=1 b=2")
	}
}

func TestStageOutMerges(t *testing.T) { testMerge(t, local) }

func testMerge(t *testing.T, k kind) {
	s := newSite(t, k)
	for _, name := range []string{"any", "dir", "edited", "equal"} {
		must(t, s.write(name, "theirs", false))
	}

	// The second attempt adds no further copies.
	for _, conflicts := range []int{2, 0} {
		j := s.open(Options{Job: "out"})
		j.versions = map[string]string{"any": Any, "edited": "earlier", "gone": "earlier"}
		result := j.publish(parseModel("any=1 dir/f=2 edited=3 equal=theirs gone=4 new=5"), "")
		j.end()

		s.expectFiles("any=1 dir~=theirs dir/f=2 edited=3 edited~=theirs equal=theirs gone=4 new=5")
		names := slices.Sorted(maps.Keys(result.Versions))
		if len(result.Conflicts) != conflicts || fmt.Sprint(names) != "[any dir/f edited equal gone new]" {
			t.Errorf("the result is %+v", result)
		}
	}
}

func TestLateRecoveryOfStageOutKeepsNewerResults(t *testing.T) { testLateRecovery(t, local) }

func testLateRecovery(t *testing.T, k kind) {
	s := newSite(t, k)
	j := s.open(Options{Job: "out"})
	j.versions["a"] = Any
	crashAfterRecord(j.actor, 1)
	_, _ = commitAll(parseModel("a=1 b=2"), "", j)

	must(t, s.write("a", "newer", false))
	s.recover()
	s.expectFiles("a=newer a~=1 b=2")
	s.expectNoArea()
}

func TestSecondDestinationOutlivesTheFirst(t *testing.T) {
	first := newSite(t, local)
	second := newSite(t, local)
	j := second.drain("job")
	j.setHook(func(op operation) error {
		if op.to == "b" {
			return errCrashed
		}
		return nil
	})

	_, _ = commitAll(parseModel("a=1 b=2"), "", first.drain("job"), j)
	second.expectFiles("a=1")

	must(t, os.RemoveAll(first.join(store.WorkDir)))
	second.recover()
	second.expectFiles("a=1 b=2")
}

func TestJobArray(t *testing.T) { testJobArray(t, network) }

func testJobArray(t *testing.T, k kind) {
	s := newSite(t, k)
	must(t, forEach(t.Context(), 4, func(i int) error {
		j, err := s.openAs(&actor{}, Options{Job: fmt.Sprint(i)})
		if err != nil {
			return err
		}

		j.versions["d/same"] = Any
		_, err = commitAll(parseModel(fmt.Sprintf("d/same=x d/e/%d=y", i)), "", j)
		return errors.Join(err, j.Close(j.ctx, false))
	}))

	s.expectFiles("d/e/0=y d/e/1=y d/e/2=y d/e/3=y d/same=x")
}

func TestOrderAndCost(t *testing.T) {
	j := newSite(t, local).drain("job")
	j.publish(parseModel("old=1"), "")

	var visible []string
	calls := map[string]int{}
	j.setHook(func(op operation) error {
		calls[op.call]++
		if strings.HasPrefix(op.call, "rename") {
			visible = append(visible, slices.DeleteFunc([]string{op.path, op.to}, isInArea)...)
		}
		return nil
	})

	const files = 300
	text := "z=1 dir/first=1 y=1"
	for i := range files {
		text += fmt.Sprintf(" dir/%d=1", i)
	}
	j.publish(parseModel(text+" done=1"), "")

	if want := []string{"z", "y", "dir", "done", "old"}; !slices.Equal(visible, want) {
		t.Errorf("names changed in the order %v, want %v", visible, want)
	}
	if calls["sync"] > 15 || calls["write"] > 3 {
		t.Errorf("%d files took %v", files, calls)
	}

	clear(calls)
	j.publish(parseModel(text+" done=2"), "")
	if calls["sync"] > 15 || calls["link"]+calls["rename"] > 6 {
		t.Errorf("one file took %v", calls)
	}
}

func TestRenameCopiesNothing(t *testing.T) {
	s := newSite(t, network)
	j := s.drain("job")
	n := node{id: "f", mode: 0o444, mtime: 1.5e9, data: []byte("x")}
	j.publish(model{"a": n}, "")
	inode := s.read()["a"].id

	j.publish(model{"b": n}, "")
	if s.read()["b"].id != inode {
		t.Error("the file was copied")
	}
}

var filler = strings.Repeat("x", 200)

// The campaign rarely hits the few operations of a patch, so this tries each of them.
func TestInterruptedPatch(t *testing.T) {
	before := parseModel("f=" + filler)
	after := parseModel("f=new" + filler + "tail")

	for point := 1; point < 22; point++ {
		for _, edit := range []string{"none", "overwrite", "append", "rename"} {
			s := newSite(t, local)
			j := s.drain("first")
			j.publish(before, "")

			f, err := os.OpenFile(s.join("f"), os.O_RDWR, 0)
			must(t, err)
			crashAfterRecord(j.actor, point)
			_, _ = commitAll(after, "", j)

			data, err := io.ReadAll(f)
			must(t, err)
			theirs := string(data)
			want := "f=new" + filler + "tail"
			switch edit {
			case "overwrite":
				want = "f=O" + theirs[1:]
				_, err = f.WriteAt([]byte("O"), 0)
			case "append":
				want = "f=" + theirs + "O"
				_, err = f.WriteString("O")
			case "rename":
				err = os.Rename(s.join("f"), s.join("g"))
				want = "g=" + theirs
			}
			must(t, ignoreMissing(err), f.Close())

			conflicts := s.recover().Conflicts
			s.expectFiles(want)

			// The file keeps its name during a patch, so the user can take it away half done, but must learn of that.
			isUnfinished := edit != "none" && theirs != string(after["f"].data)
			if isUnfinished && !slices.Contains(conflicts, Conflict{Path: "f"}) {
				t.Errorf("%s at %d: the conflicts are %v", edit, point, conflicts)
			}
		}
	}
}

func TestHolesStayCheap(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("job")
	j.publish(parseModel("a="+filler), "")

	// The first grows the file in place, and the second has to copy it.
	const size = 1 << 36
	for _, names := range [][]Name{
		{{Path: "a", Version: Any}}, {{Path: "a", Version: Any}, {Path: "b", Version: None}},
	} {
		f := File{Names: names, Mode: 0o644, Size: size, Base: Name{Path: "a", Version: j.versions["a"]}}
		f.Patches = []Patch{{size / 2, 1, j.stage(node{mode: 0o644, data: []byte("x")})}}
		results, err := Commit(j.ctx, Transaction{Dest: j.Dest, Files: []File{f}})
		must(t, err)
		j.versions = results[0].Versions

		if e, err := j.backend.stat(j.ctx, "a"); err != nil || e.Size != size || e.allocated > 4*blockBytes {
			t.Errorf("the file is %+v, %v", e, err)
		}
	}
	must(t, os.Truncate(s.join("a"), 0))
}

// Wherever the disk fills up, the user learns of a directory of survivors that has appeared.
func TestUnfinishedSurvivorsAreNamed(t *testing.T) {
	for step, struck := 0, true; struck; step++ {
		s := newSite(t, local)
		j := s.drain("job")
		tx := j.diff(parseModel("a=1"), nil)
		struck = false
		j.interrupt(step, func(operation) error {
			struck = true
			return unix.ENOSPC
		})
		dir, err := j.SaveSurvivors(j.ctx, tx.Files, tx.Dirs, nil)
		j.setHook(nil)

		found, _ := filepath.Glob(s.join("benchfs-partial-*")) // the pattern is valid
		for _, name := range found {
			if !strings.Contains(fmt.Sprint(dir, err), filepath.Base(name)) {
				t.Errorf("step %d: %q, %v does not name %s", step, dir, err, name)
			}
		}
	}
}

func TestSurvivorsThenResume(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("job")
	j.publish(parseModel("a=1"), "")

	tx := j.diff(parseModel("a=2 b=3 c=4"), nil)
	must(t, j.Discard(j.ctx, []string{tx.Files[2].Staged}))
	dir, err := j.SaveSurvivors(j.ctx, tx.Files, tx.Dirs, []Missing{{"d", "lost"}})
	must(t, err)
	s.expectFiles(fmt.Sprintf("a=1 %s/a=2 %[1]s/b=3 %[1]s/%s='c': it was not copied\n'd': lost\n", dir, MissingList))

	// An edit of a survivor must not be published as the job's result.
	must(t, os.WriteFile(s.join(dir+"/b"), []byte("O"), 0))
	tx.Files = tx.Files[:2]
	_, err = Commit(j.ctx, tx)
	if stale, ok := errors.AsType[*StaleError](err); !ok || !slices.Equal(stale.Staged, []string{tx.Files[1].Staged}) {
		t.Errorf("Commit returned %v", err)
	}

	must(t, os.RemoveAll(s.join(dir)))
	s.drain("next").end()
}

func TestSymlinksAreNotFollowed(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("job")
	j.publish(parseModel("d/a=1 d/b=2"), "")
	crashAfterRecord(j.actor, 1)
	_, _ = commitAll(parseModel("d/a=3"), "", j)

	must(t, os.Rename(s.join("d"), s.join("moved")), os.Symlink("moved", s.join("d")))
	s.recover()
	s.expectFiles("d/a=3 moved/a=1 moved/b=2")

	must(t, os.RemoveAll(s.join(store.WorkDir)), os.Symlink("moved", s.join(store.WorkDir)))
	if _, err := s.openAs(&actor{}, Options{}); err == nil {
		t.Error("a symlink was accepted as the work area")
	}
}

func TestPermissionsOfStageOut(t *testing.T) {
	defer func(old func() fs.FileMode) { readUmask = old }(readUmask)
	readUmask = func() fs.FileMode { return 0o022 }

	s := newSite(t, local)
	acl := posix.ACL{
		{Tag: posix.ACLUserObj, Perm: 7},
		{Tag: posix.ACLUser, ID: uint32(os.Geteuid()), Perm: 7},
		{Tag: posix.ACLGroupObj},
		{Tag: posix.ACLMask, Perm: 7},
		{Tag: posix.ACLOther},
	}.Bytes()
	must(t, os.Mkdir(s.join("acl"), 0o700), os.Chmod(s.join("acl"), fs.ModeSetgid|0o771))
	must(t, os.Mkdir(s.join("locked"), 0o500), s.write("old", "theirs", false))

	err := unix.Setxattr(s.join("acl"), posix.XattrACLDefault, acl, 0)
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip("needs a file system with ACLs")
	}
	must(t, err, unix.Setxattr(s.join("old"), posix.XattrACLAccess, acl, 0))

	j := s.open(Options{})
	j.versions["old"] = Any
	m := parseModel("acl/new/f=1 locked/f=2 old=3")
	m["acl/key"] = node{id: "key", mode: 0o600}
	j.publish(m, "")

	got := s.read()
	for name, want := range map[string]fs.FileMode{
		"acl": fs.ModeSetgid | 0o771, "acl/new": fs.ModeSetgid | 0o770, "acl/new/f": 0o660, "acl/key": 0o600,
		"locked": 0o500, "locked/f": 0o644, "old": 0o644,
	} {
		if got[name].mode&^fs.ModeDir != want {
			t.Errorf("%s has mode %v, want %v", name, got[name].mode, want)
		}
	}

	for name, attr := range map[string]string{
		"acl/new": posix.XattrACLDefault, "acl/new/f": posix.XattrACLAccess, "old": posix.XattrACLAccess,
	} {
		if _, err := unix.Getxattr(s.join(name), attr, nil); err != nil {
			t.Errorf("%s lacks %s: %v", name, attr, err)
		}
	}
}

func TestOtherUsersAndGroups(t *testing.T) {
	tier.Require(t, tier.E2E)
	sandbox.NeedRoot(t, "give files away")
	const other = sandbox.UserID

	s := newSite(t, local)
	must(t, os.Mkdir(s.join("d"), 0o700), os.Chown(s.join("d"), -1, other), os.Chmod(s.join("d"), fs.ModeSetgid|0o770))
	j := s.drain("job")
	j.publish(parseModel("d/e/a=1"), "")
	j.publish(parseModel("d/e/a=1 d/e/b=2"), "")
	if e, err := j.backend.stat(j.ctx, "d/e/b"); err != nil || e.Inode.GID != other {
		t.Errorf("the group was not inherited: %+v, %v", e, err)
	}

	crashAfterRecord(j.actor, 1)
	_, _ = commitAll(parseModel(""), "", j)
	must(t, os.Chown(s.join(j.current.item.path()), other, other))
	if _, err := Recover(t.Context(), s.location); err == nil {
		t.Error("another user's record was not reported")
	}
	s.expectFiles("d/e/a=1 d/e/b=2")
}

func TestGroupIsInheritedByNonMember(t *testing.T) {
	tier.Require(t, tier.E2E)
	sandbox.NeedRoot(t, "give a directory to another group")

	for point, isDone := 0, false; !isDone; point++ {
		s := newSite(t, local)
		dir := s.join("d")
		must(t, os.Mkdir(dir, 0o700), os.Chown(dir, -1, sandbox.UserID), os.Chmod(dir, fs.ModeSetgid|0o755))
		must(t, setMtime(dir, 1))
		before := s.read()

		j := s.drain("job")
		left := point
		j.setHook(func(op operation) error {
			left--
			if left < 0 {
				return errCrashed
			}
			if op.call == "chown" {
				return unix.EPERM
			}
			return nil
		})
		_, _ = commitAll(parseModel("d/a=1 d/e/b=2"), "", j)

		isDone = s.recover().RolledForward
		if !isDone {
			s.expect(before)
			continue
		}

		s.expectFiles("d/a=1 d/e/b=2")
		for _, name := range []string{"d/a", "d/e", "d/e/b"} {
			if e, err := j.backend.stat(j.ctx, name); err != nil || e.Inode.GID != sandbox.UserID {
				t.Errorf("the group was not inherited: %+v, %v", e, err)
			}
		}
	}
}

func TestBadTransactions(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("job")
	f := []Name{{Path: "f"}}

	bad := []Transaction{
		{Keep: "a/b"},
		{Files: []File{{}}},
		{Files: []File{{Names: f}, {Names: f}}},
		{Files: []File{{Names: f}}, Dirs: []Dir{{Path: "f/d"}}},
		{Files: []File{{Names: f, Mode: fs.ModeDevice}}},
		{Files: []File{{Names: f, Size: 1}}},
		{Files: []File{{Names: f, Size: 1, Staged: "missing"}}},
		{Files: []File{{Names: f, Size: int64(len(areaNotice)), Staged: "../README"}}},
		{Files: []File{{Names: []Name{{Path: strings.Repeat("n", 256)}}}}},
	}
	for _, name := range []string{"", ".", "..", "../f", "/f", "a//b", ".benchfs", ".benchfs/README", "a\x00"} {
		bad = append(bad, Transaction{Files: []File{{Names: []Name{{Path: name, Version: Any}}}}},
			Transaction{Removals: []Name{{Path: name, Version: Any}}},
			Transaction{Removals: []Name{{Path: name, Version: Directory}}})
	}

	for _, tx := range bad {
		tx.Dest = j.Dest
		if _, err := Commit(j.ctx, tx); err == nil || j.isPending() {
			t.Errorf("Commit(%+v) returned %v", tx, err)
		}
	}
	j.end()
	s.expectFiles("")
}

func newSampleRecord() *record {
	parts := []extent{{Off: 1, Len: 2, Source: "s", SourceOff: 3}}
	o := &object{Header: map[string]string{"k": "v"}, Parts: parts, Whole: true, Base: "b", Upload: "u"}

	r := &record{Exact: true, Undoes: true, Announced: true, Survivors: "s", Keep: "f", Consumed: []string{"c"}}
	r.Steps = []step{{Path: "\xff", Remove: true, Old: "o", Slot: "s", Object: o, New: "n", Patched: "k"}}
	r.Dirs = []dirStep{{Path: ".", Create: true, Existed: true, SetMode: true, New: attrs{1, 2, 3}}}
	r.Steps[0].Patch = &patch{Version: "v", Extents: parts, Linked: []int{0}}
	r.Peers = []peer{{"/p", "i"}}
	return r
}

func TestGoldenRecord(t *testing.T) {
	data := golden.Read(t, "testdata/record.golden", func() []byte {
		data, err := encode(newSampleRecord())
		must(t, err)
		return data
	})

	var got record
	if err := decode(data, &got); err != nil || !reflect.DeepEqual(&got, newSampleRecord()) {
		t.Errorf("decoded %+v, %v", got, err)
	}

	for i := range data {
		data[i] ^= 1
		expectError(t, decode(data, &record{}), errCorrupt)
		data[i] ^= 1
	}

	got.Steps[0].Slot = "../../outside"
	data, err := encode(&got)
	must(t, err)
	expectError(t, decode(data, &record{}), errCorrupt)
}

func FuzzRecord(f *testing.F) {
	data, err := encode(newSampleRecord())
	must(f, err)
	f.Add(data[:len(data)-crc32.Size])

	f.Fuzz(func(t *testing.T, data []byte) {
		var r record
		data = binary.LittleEndian.AppendUint32(slices.Clone(data), crc32.Checksum(data, castagnoli))
		if decode(data, &r) != nil {
			return
		}

		for _, i := range r.orderInstalls() {
			if !filepath.IsLocal(r.Steps[i].Path) {
				t.Errorf("accepted %q", r.Steps[i].Path)
			}
		}
	})
}

// BenchmarkCommit publishes b.N new files in directories of 1,000, with real syncs.
func BenchmarkCommit(b *testing.B) {
	top := b.TempDir()
	d, err := Open(b.Context(), store.Location{Path: store.RawString(top)}, Options{Exclusive: true})
	must(b, err)

	tx := Transaction{Dest: d}
	for i := range b.N {
		f := File{Names: []Name{{Path: fmt.Sprint(i/1000, "/", i)}}, Mode: 0o600, Size: 1, Staged: fmt.Sprint(i)}
		staged := path.Join(top, d.StagingDir(), f.Staged)
		must(b, os.WriteFile(staged, nil, f.Mode), os.Truncate(staged, f.Size), setMtime(staged, f.Mtime))
		tx.Files = append(tx.Files, f)
	}

	b.ResetTimer()
	_, err = Commit(b.Context(), tx)
	must(b, err, d.Close(b.Context(), false))
}
