package auth

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// The registry tells a user's commands which credential files belong to a server. It holds only
// their paths, in one file per address. Like tmux's sockets it is in /tmp, because $HOME, $TMPDIR and
// $XDG_RUNTIME_DIR differ or are missing under sudo, cron and batch schedulers.
func registryDir(uid int) string {
	// Each user is root in a namespace from 'unshare --map-root-user', which shares /tmp. Under that ID, the first of
	// them would take the directory from all others, and from the real root. Other IDs are not translated: a container
	// that keeps the user's ID does so with two namespaces, and the outer one calls that user root.
	if uid == 0 {
		uid = findOuterRoot()
	}
	return fmt.Sprint("/tmp/benchfs-", uid)
}

// findOuterRoot returns the ID that the parent of this user namespace has for its root, or 0 if that is unknown.
func findOuterRoot() int {
	// Each line starts with an ID inside the namespace and the same ID outside; see user_namespaces(7).
	idMap, _ := os.ReadFile("/proc/self/uid_map")
	for line := range strings.Lines(string(idMap)) {
		var inner, outer int
		if _, err := fmt.Sscan(line, &inner, &outer); err == nil && inner == 0 {
			return outer
		}
	}
	return 0
}

// checkRegistry returns an error unless only uid can have written its registry.
func checkRegistry(uid int) error {
	info, err := os.Lstat(registryDir(uid))
	if err != nil {
		return err
	}
	isPrivateDir := info.IsDir() && info.Mode().Perm()&0o077 == 0
	isOwned := int(info.Sys().(*syscall.Stat_t).Uid) == uid
	if !isPrivateDir || !isOwned {
		return fmt.Errorf("%s is not a private directory of this user", registryDir(uid))
	}
	return nil
}

// entryPath returns the registry file of a server. Each network namespace has its own loopback addresses.
func entryPath(uid int, addr string) string {
	if port, ok := strings.CutPrefix(addr, "localhost:"); ok {
		addr = "127.0.0.1:" + port
	}
	if host, _, _ := net.SplitHostPort(addr); net.ParseIP(host).IsLoopback() {
		namespace, _ := os.Readlink("/proc/self/ns/net") // without /proc, all count as one
		addr += "@" + strings.Trim(namespace, "net:[]")
	}
	return filepath.Join(registryDir(uid), url.PathEscape(addr))
}

// entry is the content of a registry file.
type entry struct {
	Files
	Mounts string // the mount namespace in which the paths are valid
}

func mountNamespace() string {
	name, _ := os.Readlink("/proc/self/ns/mnt") // without /proc, all count as one
	return name
}

// readEntry returns an entry, without its files if this process cannot find them.
func readEntry(name string) (e entry) {
	text, err := os.ReadFile(name)
	if err != nil || json.Unmarshal(text, &e) != nil {
		return entry{}
	}
	if _, err := os.Stat(e.Secret + e.Cert); errors.Is(err, fs.ErrNotExist) { // one of them is empty
		e.Files = Files{}
	}
	return e
}

// Register makes [Find] return f, which must have absolute paths, for the given HOST:PORT addresses.
// If f is empty, it removes their entries.
func Register(addrs []string, f Files) error {
	uid := os.Geteuid()
	dir := registryDir(uid)
	if f.Empty() && checkRegistry(uid) != nil {
		// Find ignores a missing or untrusted registry, so there is nothing to remove.
		return nil
	}

	// The name is predictable, so another user may have created the directory or a link first. Check after Mkdir,
	// which leaves no moment for that in between.
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if err := checkRegistry(uid); err != nil {
		return err
	}

	// Without the lock, another process could find an entry stale, we could replace it, and that process would then
	// remove our new one.
	lock, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer lock.Close()
	_ = syscall.Flock(int(lock.Fd()), syscall.LOCK_EX) // a network file system may refuse

	// A cluster that is killed or deleted never unregisters, so each registration cleans up after those.
	pruneRegistry(dir)
	for _, addr := range addrs {
		if err := writeEntry(entryPath(uid, addr), f); err != nil {
			return err
		}
	}
	return nil
}

// Unregister undoes [Register], except for the addresses that another cluster has since taken.
func Unregister(addrs []string, f Files) error {
	isTaken := func(addr string) bool { return readEntry(entryPath(os.Geteuid(), addr)).Files != f }
	return Register(slices.DeleteFunc(slices.Clone(addrs), isTaken), Files{})
}

// pruneRegistry removes the entries of deleted clusters. It keeps those from other mount namespaces, such as
// a job's with a private scratch directory, whose files may exist there. Failures only leave a few bytes behind.
func pruneRegistry(dir string) {
	names, _ := filepath.Glob(dir + "/[^.]*") // without temporary files
	for _, name := range names {
		if e := readEntry(name); e.Empty() && (e.Mounts == "" || e.Mounts == mountNamespace()) {
			_ = os.Remove(name)
		}
	}
}

func writeEntry(name string, f Files) error {
	if f.Empty() {
		if err := os.Remove(name); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	data, err := json.Marshal(entry{f, mountNamespace()})
	if err != nil {
		return err
	}
	return vfs.Replace(name, data)
}

// Find returns a client's credentials for a cluster: those of [FromEnv], or else those that this user has
// registered for one of the HOST:PORT addresses. Under sudo, the invoking user's count too.
func Find(addrs []string) Files {
	if f := FromEnv(); !f.Empty() {
		return f
	}
	users := []int{os.Geteuid()}
	if uid, err := strconv.Atoi(os.Getenv("SUDO_UID")); err == nil && users[0] == 0 {
		users = append(users, uid)
	}
	for _, uid := range slices.DeleteFunc(users, func(uid int) bool { return checkRegistry(uid) != nil }) {
		for _, addr := range addrs {
			if f := readEntry(entryPath(uid, addr)).Files; !f.Empty() {
				return f
			}
		}
	}
	return Files{}
}
