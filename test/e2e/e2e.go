// Package e2e runs clusters of real daemons on the local host and drives them through the CLI, the
// client library and FUSE mounts.
package e2e

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
)

// Build compiles benchfs and benchfsd, once per test process, and returns their directory. The race
// detector is enabled in the binaries if it is enabled in the test.
func Build(t testing.TB) string {
	t.Helper()
	dir, err := build()
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

var buildTags = "netgo,osusergo,failpoints"

var build = sync.OnceValues(func() (string, error) {
	gomod, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return "", err
	}
	root := filepath.Dir(string(bytes.TrimSpace(gomod)))
	if err := dependOnSource(root); err != nil {
		return "", err
	}
	dir := filepath.Join(root, "bin", "test"+suffix)
	args := append([]string{"build", "-tags", buildTags, "-o", dir + "/"}, buildFlags...)
	cmd := exec.Command("go", append(args, "./cmd/benchfs", "./cmd/benchfsd")...)
	cmd.Dir = root
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", errors.New(string(out))
	}
	return dir, nil
})

// dependOnSource stats every source file. The go command tracks the files that a test accesses, so
// a change to the binaries' source then invalidates the cached test result.
func dependOnSource(root string) error {
	return filepath.WalkDir(root, func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && (d.Name() == "bin" || d.Name() == ".git"):
			return fs.SkipDir
		case filepath.Ext(name) == ".go":
			_, err = os.Stat(name)
			if errors.Is(err, fs.ErrNotExist) {
				err = nil // an editor's temporary file
			}
		}
		return err
	})
}
