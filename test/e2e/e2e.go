// Package e2e runs the real programs as processes: clusters of daemons on this machine, driven by the command line.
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

// Build builds the programs from the source as it is, once for a test process, and returns the directory that holds
// benchfs and benchfsd. Under the race detector they are built with it too.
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

// dependOnSource looks at every source file. The go command notes what a test looks at, and so it does not take the result
// of an earlier run for one of these programs after they have changed.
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
				err = nil // an editor's file
			}
		}
		return err
	})
}
