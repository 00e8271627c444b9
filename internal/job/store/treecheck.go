package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// ErrStaleCache means that a file system keeps showing old attributes, even to a caller that asks for current ones.
// [Tree.Check] returns it only if all else works, along with the limits.
var ErrStaleCache = errors.New("the file system shows outdated sizes from a cache that cannot be bypassed, so a " +
	"job could resume from outdated files; mount it without that cache (sshfs: -o dir_cache=no), or use --stage-out")

// checkMtime has an odd second and all nine digits, so that any rounding changes it.
var checkMtime = time.Unix(1_000_000_001, 123_456_789)

// Check implements [Store]. The tree must come from [Open] or [Create].
func (t *Tree) Check(_ context.Context, dir string) (limits Limits, _ error) {
	dir = path.Join(dir, newTempName(Entry{}))
	if err := t.Root().Mkdir(dir, 0o700); err != nil {
		return 0, fmt.Errorf("cannot create files there: %w", dropPath(err))
	}
	defer func() { _ = t.Root().RemoveAll(dir) }() // checkRenames reports a file system that cannot remove

	opened, err := t.Root().Open(dir)
	if err != nil {
		return 0, describeLack("open a new directory", err)
	}
	defer opened.Close()

	// The job waits for this, and each call can be a round trip to a server. So the checks run at once, each with
	// names of its own.
	checks := []func(name string) (Limits, error){
		checkRenames, checkWrites, checkAttrs, checkSymlinks, checkFIFOs, checkHardLinks,
	}
	found := make([]Limits, len(checks))
	errs := make([]error, len(checks))
	var running sync.WaitGroup
	for i, check := range checks {
		name := fmt.Sprint(filetree.LocalFile{File: opened}.ProcPath(), "/file", i)
		running.Go(func() { found[i], errs[i] = check(name) })
	}
	running.Wait()

	for _, l := range found {
		limits |= l
	}
	return limits, cmp.Or(errs...)
}

// describeLack explains the failure of something that publishing cannot do without. It returns nil for a nil error.
func describeLack(action string, err error) error {
	if err == nil {
		return nil
	}
	if errno, ok := errors.AsType[unix.Errno](err); ok {
		err = errno // the path is a temporary one
	}
	if IsFull(err) {
		return fmt.Errorf("cannot create files there: %w", err)
	}
	return fmt.Errorf("the file system cannot %s: %w; choose another, or give the s3:// address if this is a "+
		"mounted bucket", action, err)
}

// classifyFailure turns the failure of an optional call into a limit. An error such as EIO or ENOSPC stays an error, or
// a passing fault would make the whole job leave things out.
func classifyFailure(limit Limits, action string, err error) (Limits, error) {
	if IgnoreUnsupported(err) == nil || IsDenied(err) || errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EXDEV) {
		return limit, nil
	}
	return 0, describeLack(action, err)
}

// checkRenames tries the calls by which files are published and transactions are handed over.
func checkRenames(dir string) (Limits, error) {
	err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(dir+"/a", nil, 0o600), os.WriteFile(dir+"-a", nil, 0o600))
	if err != nil {
		return 0, describeLack("create files", err)
	}

	// Two of the job's files would otherwise overwrite each other.
	if _, err := os.Lstat(dir + "/A"); err == nil {
		return 0, describeLack("tell upper from lower case in names", fs.ErrExist)
	}

	if err := os.Rename(dir, dir+"-moved"); err != nil {
		return 0, describeLack("rename a directory", err)
	}
	if err := os.Rename(dir+"-moved/a", dir+"-a"); err != nil {
		return 0, describeLack("replace a file by renaming another", err)
	}
	return 0, describeLack("remove files", errors.Join(os.Remove(dir+"-a"), os.Remove(dir+"-moved")))
}

// checkWrites tries the calls by which several nodes fill one file, and a drain patches one.
func checkWrites(name string) (Limits, error) {
	if err := os.WriteFile(name, []byte("abcd"), 0o600); err != nil {
		return 0, describeLack("write a file", err)
	}

	const action = "change a part of an existing file"
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return 0, describeLack(action, err)
	}
	_, err = f.WriteAt([]byte("B"), 1)
	if err := errors.Join(err, f.Truncate(3), f.Close()); err != nil {
		return 0, describeLack(action, err)
	}

	data, err := os.ReadFile(name)
	if err == nil && string(data) != "aBc" {
		err = ErrChecksum
	}
	return 0, describeLack(action, err)
}

// checkAttrs reads the attributes back, since many file systems report success for what they ignore.
func checkAttrs(name string) (limits Limits, _ error) {
	const mode = 0o651
	if err := os.WriteFile(name, nil, 0o600); err != nil {
		return 0, describeLack("create files", err)
	}
	modeErr := IgnoreUnsupported(os.Chmod(name, mode))
	timeErr := IgnoreUnsupported(os.Chtimes(name, checkMtime, checkMtime))
	info, err := filetree.LstatFresh(name)
	if err := errors.Join(modeErr, timeErr, err); err != nil {
		return 0, describeLack("set the attributes of a file", err)
	}

	if info.Mode() != mode {
		limits |= NoModes
	}
	if !hasCheckMtime(info) {
		return limits | NoMtimes, nil
	}
	if !info.ModTime().Equal(checkMtime) {
		limits |= NoExactMtimes
	}

	early := time.Unix(-2, 0)
	_ = os.Chtimes(name, early, early) // a refusal shows below
	if info, err := filetree.LstatFresh(name); err == nil && !info.ModTime().Equal(early) {
		limits |= NoEarlyMtimes
	}
	return limits, nil
}

// hasCheckMtime allows for the coarsest rounding in use, which is that of FAT.
func hasCheckMtime(info fs.FileInfo) bool {
	return info.ModTime().Sub(checkMtime).Abs() <= 2*time.Second
}

func checkSymlinks(name string) (Limits, error) {
	if err := os.Symlink("missing", name); err != nil {
		return classifyFailure(NoSymlinks, "create a symbolic link", err)
	}

	// sshfs sets the time of the target instead, and so fails here.
	_ = filetree.Local{}.Lchtimes(name, checkMtime, checkMtime)
	info, err := filetree.LstatFresh(name)
	if err != nil {
		return 0, describeLack("find a new symbolic link", err)
	}
	if !hasCheckMtime(info) {
		return NoSymlinkMtimes, nil
	}
	return 0, nil
}

func checkFIFOs(name string) (Limits, error) {
	err := unix.Mkfifo(name, 0o600)
	for err == unix.EINTR {
		err = unix.Mkfifo(name, 0o600)
	}
	if err != nil {
		return classifyFailure(NoFIFOs, "create a FIFO", err)
	}
	return 0, nil
}

func checkHardLinks(name string) (limits Limits, _ error) {
	link := name + "-link"
	if err := os.WriteFile(name, nil, 0o600); err != nil {
		return 0, describeLack("create files", err)
	}
	if err := os.Link(name, link); err != nil {
		return classifyFailure(NoHardLinks, "create a hard link", err)
	}

	// To a client that caches by path, a change through the other name is like one by another host.
	_, cacheErr := os.Lstat(link)
	changeErr := os.Truncate(name, 1)
	first, firstErr := filetree.LstatFresh(name)
	second, secondErr := filetree.LstatFresh(link)
	if err := errors.Join(cacheErr, changeErr, firstErr, secondErr); err != nil {
		return 0, describeLack("use a hard link", err)
	}

	if !os.SameFile(first, second) {
		limits = NoHardLinks
	}
	if second.Size() != 1 {
		return limits, ErrStaleCache
	}
	return limits, nil
}
