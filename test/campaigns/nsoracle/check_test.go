package nsoracle

import (
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestChecker(t *testing.T) {
	at := func(start, end time.Duration, process int, c call, r result) *event {
		return &event{Call: c, Result: r, Start: start, End: end, process: process, mount: process % mountCount}
	}
	on := func(op operation, name string) call { return call{Op: op, Path: path{fromCwd, name}} }
	rename := func(from, to string, flags int) call {
		return call{Op: opRename, Path: path{fromCwd, from}, NewPath: path{fromCwd, to}, Flags: flags}
	}
	file := func(ino uint64, links int) result { return result{Ino: ino, Mode: unix.S_IFREG, Links: links} }
	ok, missing := result{}, result{Errno: unix.ENOENT}
	lock := call{Op: opFlock, Flags: exclusive}
	createFile := call{Op: opOpen, Path: path{fromCwd, "a"}, Flags: unix.O_CREAT}
	createB := call{Op: opOpen, Path: path{fromCwd, "b"}, Slot: 1, Flags: unix.O_CREAT}
	symlinkB := call{Op: opSymlink, Path: path{fromCwd, "b"}, Target: "a"}
	renameIntoFormerChild := func(mover int) []*event {
		return []*event{
			at(10, 11, 0, on(opMkdir, "c/a"), ok),
			at(12, 13, mover, rename("c/a", "b", 0), ok),
			at(14, 15, 0, rename("c", "b/c", 0), result{Errno: unix.EINVAL}),
		}
	}
	moveHere := func(source string) call {
		return call{Op: opRename, Path: path{fromTop, source}, NewPath: path{fromCwd, "b"}}
	}
	renameIntoRemovedDir := func(remover int, source string) []*event {
		return []*event{
			at(10, 11, 0, on(opMkdir, "b"), ok),
			at(12, 13, 0, on(opMkdir, "c/a"), ok),
			at(14, 15, 0, on(opChdir, "c/a"), ok),
			at(16, 17, remover, on(opRmdir, "c/a"), ok),
			at(18, 19, 0, moveHere(source), result{Errno: unix.EINVAL}),
		}
	}
	getcwdAfterRename := func(beside *event, got result) []*event {
		return []*event{
			at(10, 11, 0, on(opChdir, "c"), ok),
			at(12, 15, 0, call{Op: opRename, Path: path{fromTop, "c"}, NewPath: path{fromTop, "b"}}, ok),
			beside,
			at(18, 19, 0, call{Op: opGetcwd}, got),
		}
	}
	statOldName := func(start time.Duration, process int) *event {
		return at(start, start+1, process, on(opLstat, "c"), missing)
	}
	statOtherName := at(13, 14, mountCount, on(opLstat, "a"), file(7, 1))
	secondRename := at(13, 16, mountCount, rename("c", "b", 0), missing)
	const never, always, onFUSE = 0, 1, 2

	// Each history starts with a file a, which process 0 has open, and a directory c.
	for _, tt := range []struct {
		name     string
		accepted int
		history  []*event
	}{
		{"one process wins a rename", always, []*event{
			at(10, 20, 0, rename("a", "b", 0), missing),
			at(11, 21, 1, rename("a", "b", 0), ok),
		}},
		{"two processes win a rename", never, []*event{
			at(10, 20, 0, rename("a", "b", 0), ok),
			at(11, 21, 1, rename("a", "b", 0), ok),
		}},
		{"the old name outlives the new one's appearance", never, []*event{
			at(10, 20, 0, rename("a", "b", 0), ok),
			at(11, 12, 1, on(opLstat, "b"), file(7, 1)),
			at(13, 14, 2, on(opLstat, "a"), file(7, 1)),
		}},
		{"a walk finds a path that never existed", always, []*event{
			at(10, 20, 1, on(opLstat, "c/a"), file(7, 1)),
			at(11, 12, 0, rename("c", "b", 0), ok),
			at(13, 14, 0, rename("a", "b/a", 0), ok),
		}},
		{"stale negative dentry", never, []*event{at(10, 11, 1, on(opLstat, "a"), missing)}},
		{"stale listing", never, []*event{at(10, 11, 1, on(opList, "."), result{Text: "a:f"})}},
		{"wrong link count", never, []*event{at(10, 11, 1, on(opLstat, "a"), file(7, 2))}},
		{"an inode changes its number", never, []*event{
			at(10, 11, 1, on(opLstat, "a"), file(7, 1)),
			at(12, 13, 2, on(opLstat, "a"), file(8, 1)),
		}},
		{"ESTALE for a moved directory", never, []*event{
			at(10, 11, 1, rename("c", "b", 0), ok),
			at(12, 13, 0, rename("b", "c", 0), result{Errno: unix.ESTALE}),
		}},
		{"ESTALE for the name of a moved directory", onFUSE, []*event{
			at(10, 11, 1, rename("c", "b", 0), ok),
			at(12, 13, 0, on(opMkdir, "b"), result{Errno: unix.ESTALE}),
		}},
		{"ESTALE for a free name in a moved directory", never, []*event{
			at(10, 11, 1, rename("c", "b", 0), ok),
			at(12, 13, 0, on(opMkdir, "b/a"), result{Errno: unix.ESTALE}),
		}},
		{"ESTALE for an open that a symlink has raced", onFUSE, []*event{
			at(11, 12, 1, symlinkB, ok),
			at(10, 13, 0, createB, result{Errno: unix.ESTALE}),
		}},
		{"ESTALE for an open of an earlier symlink", never, []*event{
			at(8, 9, 1, symlinkB, ok),
			at(10, 13, 0, createB, result{Errno: unix.ESTALE}),
		}},
		{"ESTALE for an open that a regular file has raced", never, []*event{
			at(11, 12, 1, rename("a", "b", 0), ok),
			at(10, 13, 0, createB, result{Errno: unix.ESTALE}),
		}},
		{"getcwd fails after a raced rename", onFUSE, getcwdAfterRename(statOldName(13, mountCount), missing)},
		{
			"getcwd is outdated after a raced rename", never,
			getcwdAfterRename(statOldName(13, mountCount), result{Text: "/t/c"}),
		},
		{"getcwd fails after a later walk", never, getcwdAfterRename(statOldName(16, mountCount), missing)},
		{"getcwd fails after another mount's walk", never, getcwdAfterRename(statOldName(13, 1), missing)},
		{"getcwd fails after a walk through another name", never, getcwdAfterRename(statOtherName, missing)},
		{"getcwd fails after two renames of one name", never, getcwdAfterRename(secondRename, missing)},
		{"getcwd fails after a chdir to the new name", never, append(
			getcwdAfterRename(statOldName(13, mountCount), missing),
			at(20, 21, 0, call{Op: opChdir, Path: path{fromTop, "b"}}, ok),
			at(22, 23, 0, call{Op: opGetcwd}, missing),
		)},
		{"two processes hold a lock", never, []*event{
			at(10, 11, 1, createFile, ok),
			at(12, 14, 0, lock, ok),
			at(13, 15, 1, lock, ok),
		}},
		{"a lock outlives close", never, []*event{
			at(10, 11, 1, createFile, ok),
			at(12, 13, 0, lock, ok),
			at(14, 15, 0, call{Op: opClose}, ok),
			at(16, 17, 1, lock, result{Errno: unix.EAGAIN}),
		}},
		{"refusal from two lookups", onFUSE, []*event{
			at(10, 20, 0, rename("a", "b", unix.RENAME_NOREPLACE), result{Errno: unix.EEXIST}),
			at(11, 12, 1, rename("a", "b", 0), ok),
		}},
		{"refusal from a stale source", never, []*event{
			at(10, 11, 1, rename("a", "b", 0), ok),
			at(12, 13, 0, rename("a", "b", unix.RENAME_NOREPLACE), result{Errno: unix.EEXIST}),
		}},
		{"refusal after another mount's move", onFUSE, renameIntoFormerChild(1)},
		{"refusal after the same mount's move", never, renameIntoFormerChild(mountCount)},
		{"EINVAL for a child that another mount has removed", onFUSE, renameIntoRemovedDir(1, "c")},
		{"EINVAL for a child that the same mount has removed", never, renameIntoRemovedDir(mountCount, "c")},
		{"EINVAL for a removed directory that was no child", never, renameIntoRemovedDir(1, "b")},
		{"EINVAL for a removed directory that this mount had moved away", never, []*event{
			at(10, 11, 0, on(opMkdir, "c/a"), ok),
			at(12, 13, 0, rename("c/a", "b", 0), ok),
			at(14, 15, 0, on(opChdir, "b"), ok),
			at(16, 17, 1, on(opRmdir, "b"), ok),
			at(18, 19, 0, moveHere("c"), result{Errno: unix.EINVAL}),
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			setup := []*event{at(1, 2, 0, createFile, ok), at(3, 4, 0, on(opMkdir, "c"), ok)}
			history := slices.Concat(setup, tt.history)
			if got, want := check(history, false).linearizable, tt.accepted == always; got != want {
				t.Errorf("accepted for a local directory = %v, want %v", got, want)
			}
			v := check(history, true)
			if want := tt.accepted != never; v.linearizable != want {
				t.Errorf("accepted for mounts = %v, want %v", v.linearizable, want)
			}
			if want := tt.accepted == onFUSE; (len(v.exceptions) > 0) != want {
				t.Errorf("exceptions = %q, want any = %v", v.exceptions, want)
			}
		})
	}
}
