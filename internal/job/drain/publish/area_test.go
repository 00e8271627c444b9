package publish

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/tier"
)

func TestTasksOfAnArrayKeepEachOthersSets(t *testing.T) {
	s := newSite(t, local)
	runTask := func(name, data, keep string) {
		j := s.open(Options{Job: name + data})
		j.versions[name] = Any
		j.publish(parseModel(name+"="+data), keep)
		must(t, j.Expire(j.ctx, keep == ""), j.Close(j.ctx, false))
	}

	names := strings.Fields("a b c d e f g")
	for _, name := range names {
		runTask(name, "good", "")
		runTask(name, "bad", name)
	}
	if sets := s.recover().Kept; len(sets) != len(names) {
		t.Errorf("the sets are %v", sets)
	}

	for _, name := range names {
		runTask(name, "better", "")
	}
	s.expectNoArea()
}

func TestSetsOfKilledDrainsExpire(t *testing.T) {
	s := newSite(t, local)
	for i := range maxSets + 1 {
		j := s.drain(fmt.Sprint(i))
		j.versions["a"] = Any
		j.publish(parseModel(fmt.Sprint("a=", i)), fmt.Sprint(i))
	}

	if sets := s.drain("next").Recovery().Kept; len(sets) != 2 {
		t.Errorf("the sets are %v", sets)
	}
}

func TestGrowthBeyondQuotaChangesNothing(t *testing.T) {
	s := newSite(t, network)
	j := s.drain("job")
	j.publish(parseModel("log="+filler), "")

	j.setHook(func(op operation) error {
		if op.call == "write" && (op.path == "log" || strings.Contains(op.path, reserveFile)) {
			return unix.EDQUOT
		}
		return nil
	})

	_, err := commitAll(parseModel("log="+strings.Repeat(filler, 500)), "", j)
	if !store.IsFull(err) || j.isPending() {
		t.Errorf("Commit returned %v", err)
	}
}

func TestSurvivorsNeedNoSpaceAndStayPrivate(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("killed")
	j.publish(parseModel("log="+filler+" private/a=1"), "")
	must(t, os.Chmod(s.join("private"), 0o700))

	tx := j.diff(parseModel("log="+filler+"tail private/a=1 private/b=2"), nil)
	must(t, j.Announce(j.ctx, tx.Files, nil))

	a := &actor{hook: func(op operation) error {
		if op.call == "write" && strings.HasSuffix(op.path, "/log") {
			return unix.ENOSPC
		}
		return nil
	}}
	next, err := s.openAs(a, Options{Job: "next", Exclusive: true})
	must(t, err)

	dir := next.Recovery().Saved[0]
	s.expectFiles(fmt.Sprintf("%s/%s='log': it was not copied\n %[1]s/private/b=2 log=%[3]s private/a=1",
		dir, MissingList, filler))
	if mode := s.read()[dir+"/private"].mode; mode != fs.ModeDir|0o700 {
		t.Errorf("the private directory has mode %v", mode)
	}
}

func TestAreaAdmitsTheUsersOfTheTop(t *testing.T) {
	tier.Require(t, tier.E2E)
	sandbox.NeedRoot(t, "give files away")
	const other = sandbox.UserID

	s := newSite(t, local)
	err := unix.Setxattr(s.join("."), posix.XattrACLAccess, posix.ACL{
		{Tag: posix.ACLUserObj, Perm: 7},
		{Tag: posix.ACLUser, ID: uint32(os.Geteuid()), Perm: 7},
		{Tag: posix.ACLGroupObj, Perm: 7},
		{Tag: posix.ACLMask, Perm: 7},
		{Tag: posix.ACLOther},
	}.Bytes(), 0)
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip("needs a file system with ACLs")
	}
	must(t, err, os.Chown(s.join("."), other, other))

	tr := s.open(Options{}).backend.(*tree)
	area, statErr := tr.stat(t.Context(), store.WorkDir)
	value, err := tr.readACL(store.WorkDir, posix.XattrACLAccess)
	must(t, statErr, err)

	acl, _ := posix.ParseACL([]byte(value))
	if area.Inode.GID != other || !slices.Contains(acl, posix.ACLEntry{Tag: posix.ACLUser, ID: other, Perm: 7}) {
		t.Errorf("the work area has the group %d and the ACL %v", area.Inode.GID, acl)
	}
}

func TestAreaFromS3IsRecognized(t *testing.T) {
	s := newSite(t, local)
	copied := item{role: roleTransaction, job: "drain-1", id: "2", holder: "3"}
	must(t, os.MkdirAll(s.join(copied.heldBy(dataSuffix).path()), 0o755), s.write(copied.path(), formatLine, false))

	// Only an unfinished commit is a reason to refuse it.
	s.drain("job")
	must(t, s.write(copied.heldBy(dataSuffix).path()+"/"+recordFile, "x", false))

	_, err := s.openAs(&actor{}, Options{Exclusive: true})
	expectError(t, err, errCopiedArea)

	// An area that cannot be listed must not pass for an empty one.
	_, err = IsPending(t.Context(), s.location)
	expectError(t, err, errCopiedArea)
	must(t, os.Mkdir(s.join("inner"), 0o755))
	inner, err := access.Locate(t.Context(), s.join("inner"))
	must(t, err)
	_, err = ListEnclosing(t.Context(), inner)
	expectError(t, err, errCopiedArea)
}

func TestFileIsNotPending(t *testing.T) {
	name := t.TempDir() + "/file"
	must(t, os.WriteFile(name, nil, 0o644))
	if pending, err := IsPending(t.Context(), store.Location{Path: store.RawString(name)}); pending || err != nil {
		t.Errorf("IsPending = %v, %v, want false", pending, err)
	}
}

func TestIsPending(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("job")
	crashAfterRecord(j.actor, 1)
	_, _ = commitAll(parseModel("a=1"), "set", j)

	before, err := IsPending(t.Context(), s.location)
	must(t, err)
	s.recover()
	after, err := IsPending(t.Context(), s.location)
	must(t, err)
	if !before || after {
		t.Errorf("pending before the recovery: %v, and after it: %v", before, after)
	}
}

// The paths of the directory's owner must stay valid, since a job of that user may be using them.
func TestClosedDirectoryKeepsItsName(t *testing.T) {
	for _, state := range []string{"ckpt=1 logs/x=2", "ckpt=1 logs=2"} {
		// A restore leaves out a directory that lacks either the permission to read or that to search.
		for _, mode := range []fs.FileMode{0, 0o100, 0o300, 0o400, 0o600} {
			t.Run(fmt.Sprint(state, mode), func(t *testing.T) { takeNameOfClosedDirectory(t, state, mode) })
		}
	}
}

func takeNameOfClosedDirectory(t *testing.T, state string, mode fs.FileMode) {
	s := newSite(t, local)
	must(t, os.Mkdir(s.join("logs"), 0o700), s.write("logs/theirs", "0", false), os.Chmod(s.join("logs"), 0))
	if _, err := os.ReadDir(s.join("logs")); err == nil {
		t.Skip("needs a user to whom permissions apply")
	}
	must(t, os.Chmod(s.join("logs"), mode))

	// The test has only one user, so the transaction pretends to be another.
	j := s.drain("job")
	var once sync.Once
	j.setHook(func(op operation) error {
		if op.call == "sync" {
			once.Do(func() { j.current.tree.uid++ })
		}
		return nil
	})

	tx := j.diff(parseModel(state), nil)
	for i := range tx.Dirs {
		tx.Dirs[i].IsNew = true
	}
	_, err := Commit(j.ctx, tx)
	if !store.IsDenied(err) || !strings.Contains(err.Error(), `"logs" is another user's private directory`) {
		t.Errorf("Commit returned %v", err)
	}
	s.expectFiles("logs/theirs=0")
}
