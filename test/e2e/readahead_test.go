package e2e

import (
	"bytes"
	"io"
	"math/rand/v2"
	"os"
	"syscall"
	"testing"
)

// An uncached descriptor sees each completed change, although the mount has read ahead of it.
func TestReadaheadIsCoherent(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	local, remote := c.Mount("-o", "cache=direct"), c.Mount()
	const at = 1 << 20
	old, fsys := bytes.Repeat([]byte("o"), 4*at), c.Client()
	write := func(f *os.File) error {
		_, err := f.WriteAt([]byte("new"), at)
		return err
	}
	for name, tt := range map[string]struct {
		change func(*os.File) error
		want   string
	}{
		"write": {write, "new"},
		"close": {func(f *os.File) error {
			mustSucceed(t, write(f), f.Close())
			return nil
		}, "new"},
		"truncate": {func(f *os.File) error { return f.Truncate(at + 1) }, "o"},
	} {
		for where, dir := range map[string]string{"local": local, "remote": remote} {
			path := "/" + where + "-" + name
			mustSucceed(t, fsys.WriteFile(path, old, 0o644), fsys.Sync())
			r, err := os.OpenFile(local+path, os.O_RDONLY|syscall.O_DIRECT, 0)
			mustSucceed(t, err)
			defer r.Close()
			_, err = io.CopyN(io.Discard, r, at)
			w, openErr := os.OpenFile(dir+path, os.O_WRONLY, 0)
			mustSucceed(t, err, openErr, tt.change(w))
			defer w.Close()
			again, err := os.Open(dir + path)
			mustSucceed(t, err, again.Sync(), again.Close()) // commits the close
			_, err = r.Stat()                                // caches the attributes again
			got, readErr := io.ReadAll(io.LimitReader(r, 3))
			mustSucceed(t, err, readErr)
			if string(got) != tt.want {
				t.Errorf("%s has %q, want %q", path, got, tt.want)
			}
		}
	}
}

// Without the kernel's readahead, each of these reads would be a request. Like the page cache of a file that eight
// ranks read, the test spreads them over eight descriptors.
func TestMountReadsAhead(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	const reads, size = 512, 128 << 10
	c, want := Up(t, 1, "BENCHFS_NETWORK_LOCAL_READS=false"), make([]byte, reads*size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(want)
	fsys := c.Client()
	mustSucceed(t, fsys.WriteFile("/file", want, 0o644), fsys.Sync())
	dir := c.Mount()
	source := t.TempDir()
	mustSucceed(t, os.WriteFile(source+"/file", want, 0o644))
	c.Run("attach", source+":/attached")
	defer c.Try("detach", "/attached")

	for method, path := range map[string]string{"chunk.read": "/file", "attach.read": "/attached/file"} {
		var files []*os.File
		for range 8 {
			f, err := os.OpenFile(dir+path, os.O_RDONLY|syscall.O_DIRECT, 0)
			mustSucceed(t, err)
			defer f.Close()
			files = append(files, f)
		}
		// This revokes the capability, if the open has come late enough to get one.
		mustSucceed(t, fsys.Chmod("/file", 0o444))
		got := make([]byte, len(want))
		for i := range reads {
			_, err := files[i%len(files)].ReadAt(got[i*size:][:size], int64(i*size))
			mustSucceed(t, err)
		}
		if n := countRPCs(c, "")[method]; n == 0 || n > reads/4 || !bytes.Equal(got, want) {
			t.Errorf("%d reads cost %d calls of %s; data intact: %t", reads, n, method, bytes.Equal(got, want))
		}
	}
}
