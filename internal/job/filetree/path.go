package filetree

import (
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"strings"
)

// ExpandHome replaces a leading ~ or ~USER, which a shell leaves alone in --flag=~/x and in quotes.
func ExpandHome(name string) (string, error) {
	first, _, _ := strings.Cut(name, "/")
	login, ok := strings.CutPrefix(first, "~")
	if !ok {
		return name, nil
	}
	home, err := findHome(login)
	if err != nil {
		return "", fmt.Errorf("expand %s: %w; give the full path", first, err)
	}
	return home + name[len(first):], nil
}

func findHome(login string) (string, error) {
	if login == "" || login == os.Getenv("USER") { // a static binary cannot look up users in LDAP
		return os.UserHomeDir()
	}
	u, err := user.Lookup(login)
	if err != nil {
		return "", err
	}
	return u.HomeDir, nil
}

// MaxLinks is Linux's limit on the symlinks in one path.
const MaxLinks = 40

// RealPath resolves the symlinks in an absolute local path, which need not exist yet.
func RealPath(name string) string {
	links := 0
	var resolve func(string) string
	resolve = func(name string) string {
		if resolved, err := filepath.EvalSymlinks(name); err == nil || filepath.Dir(name) == name {
			return resolved
		}

		// Some component is missing. The last one may still be a dangling link, such as one into a mount that does
		// not exist yet, and is followed by hand. The count ends a cycle of links.
		dir := resolve(filepath.Dir(name))
		name = filepath.Join(dir, filepath.Base(name))
		target, err := os.Readlink(name)
		if err != nil || links == MaxLinks {
			return name
		}
		links++
		if filepath.IsAbs(target) {
			dir = "/"
		}
		return resolve(filepath.Join(dir, target))
	}
	return resolve(name)
}

// Contains reports whether name is dir or below it. Both must be clean and absolute, except that an empty dir
// contains nothing.
func Contains(dir, name string) bool {
	return dir != "" && (name == dir || strings.HasPrefix(name, Join(dir, "")))
}
