package dir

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
	"github.com/benchfs/benchfs/internal/job/store"
)

// Check implements [store.Store]. The tree must come from [Open] or [Create].
func (t *Tree) Check(_ context.Context, dir string) (limits store.Limits, _ error) {
	dir = path.Join(dir, store.NewTempName(store.Entry{}))
	if err := t.Root().Mkdir(dir, 0o700); err != nil {
		return 0, fmt.Errorf("cannot create files there: %w", store.DropPath(err))
	}
	defer func() { _ = t.Root().RemoveAll(dir) }() // checkRenames reports a file system that cannot remove

	opened, err := t.Root().Open(dir)
	if err != nil {
		return 0, describeLack("open a new directory", err)
	}
	defer opened.Close()

	// The job waits for this, and each call can be a round trip to a server. So the checks run at once, each with
	// names of its own.
	checks := []func(name string) (store.Limits, error){
		checkRenames, checkWrites, checkAttrs, checkSymlinks, checkFIFOs,
	}
	prefix := filetree.LocalFile{File: opened}.ProcPath() + "/file"
	found := make([]store.Limits, len(checks))
	errs := make([]error, len(checks))
	var running sync.WaitGroup
	for i, check := range checks {
		name := fmt.Sprint(prefix, i)
		running.Go(func() { found[i], errs[i] = check(name) })
	}
	var hidesLinks bool
	running.Go(func() { hidesLinks = hidesLinkTargets(prefix + "-outside") })
	running.Wait()

	// This check runs alone. sshfs does not cache attributes that it has fetched during a write to any file, so
	// checkWrites could hide its cache.
	limits, linkErr := checkHardLinks(prefix + "-linked")

	for _, l := range found {
		limits |= l
	}
	err = cmp.Or(append(errs, linkErr)...)

	// sshfs has both obstacles to a drain by default, and the user should have to mount it again only once. Any other
	// error must stay alone, since a stage-out ignores one that includes store.ErrCannotResume.
	if hidesLinks && (err == nil || errors.Is(err, store.ErrCannotResume)) {
		err = errors.Join(err, store.ErrHiddenLinks)
	}
	return limits, err
}

// describeLack explains the failure of something that publishing cannot do without. It returns nil for a nil error.
func describeLack(action string, err error) error {
	if err == nil {
		return nil
	}
	if errno, ok := errors.AsType[unix.Errno](err); ok {
		err = errno // the path is a temporary one
	}
	if store.IsFull(err) {
		return fmt.Errorf("cannot create files there: %w", err)
	}
	return fmt.Errorf("the file system cannot %s: %w; choose another, or give the s3:// address if this is a "+
		"mounted bucket", action, err)
}

// classifyFailure turns the failure of an optional call into a limit. An error such as EIO or ENOSPC stays an error, or
// a passing fault would make the whole job leave things out.
func classifyFailure(limit store.Limits, action string, err error) (store.Limits, error) {
	if store.IgnoreUnsupported(err) == nil || store.IsDenied(err) ||
		errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EXDEV) {
		return limit, nil
	}
	return 0, describeLack(action, err)
}

// checkRenames tries the calls by which files are published and transactions are handed over.
func checkRenames(dir string) (store.Limits, error) {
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
func checkWrites(name string) (store.Limits, error) {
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
		err = store.ErrChecksum
	}
	return 0, describeLack(action, err)
}

// checkAttrs reads the attributes back, since many file systems report success for what they ignore.
func checkAttrs(name string) (limits store.Limits, _ error) {
	const mode = 0o651
	if err := os.WriteFile(name, nil, 0o600); err != nil {
		return 0, describeLack("create files", err)
	}
	modeErr := store.IgnoreUnsupported(os.Chmod(name, mode))
	timeErr := store.IgnoreUnsupported(os.Chtimes(name, store.CheckMtime, store.CheckMtime))
	info, err := filetree.LstatFresh(name)
	if err := errors.Join(modeErr, timeErr, err); err != nil {
		return 0, describeLack("set the attributes of a file", err)
	}

	if info.Mode() != mode {
		limits |= store.NoModes
	}
	if !hasCheckMtime(info) {
		return limits | store.NoMtimes, nil
	}
	if !info.ModTime().Equal(store.CheckMtime) {
		limits |= store.NoExactMtimes
	}

	early := time.Unix(-2, 0)
	_ = os.Chtimes(name, early, early) // a refusal shows below
	if info, err := filetree.LstatFresh(name); err == nil && !info.ModTime().Equal(early) {
		limits |= store.NoEarlyMtimes
	}
	return limits, nil
}

// hasCheckMtime allows for the coarsest rounding in use, which is that of FAT.
func hasCheckMtime(info fs.FileInfo) bool {
	return info.ModTime().Sub(store.CheckMtime).Abs() <= 2*time.Second
}

func checkSymlinks(name string) (store.Limits, error) {
	if err := os.Symlink("missing", name); err != nil {
		return classifyFailure(store.NoSymlinks, "create a symbolic link", err)
	}

	// sshfs sets the time of the target instead, and so fails here.
	_ = filetree.Local{}.Lchtimes(name, store.CheckMtime, store.CheckMtime)
	info, err := filetree.LstatFresh(name)
	if err != nil {
		return 0, describeLack("find a new symbolic link", err)
	}
	if !hasCheckMtime(info) {
		return store.NoSymlinkMtimes, nil
	}
	return 0, nil
}

// hidesLinkTargets reports whether the file system refuses to read a symbolic link that leads out of it. sshfs does so
// by default since its fix for CVE-2026-47187. It ignores other failures, which do not show that policy.
func hidesLinkTargets(name string) bool {
	if os.Symlink("/missing/../missing", name) != nil {
		return false
	}
	_, err := os.Readlink(name)
	return store.IsDenied(err)
}

func checkFIFOs(name string) (store.Limits, error) {
	err := unix.Mkfifo(name, 0o600)
	for err == unix.EINTR {
		err = unix.Mkfifo(name, 0o600)
	}
	if err != nil {
		return classifyFailure(store.NoFIFOs, "create a FIFO", err)
	}
	return 0, nil
}

func checkHardLinks(name string) (limits store.Limits, _ error) {
	link := name + "-link"
	if err := os.WriteFile(name, nil, 0o600); err != nil {
		return 0, describeLack("create files", err)
	}
	if err := os.Link(name, link); err != nil {
		return classifyFailure(store.NoHardLinks, "create a hard link", err)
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
		limits = store.NoHardLinks
	}
	if second.Size() != 1 {
		return limits, store.ErrStaleCache
	}
	return limits, nil
}
