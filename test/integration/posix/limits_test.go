package posix

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

// python is the interpreter that sees the distribution's modules.
const python = "/usr/bin/python3"

// runPython runs a script like those of mountScripts in dirs[0]. The other directories stand for the
// other mounts, in the order of mountsPrelude.
func runPython(t *testing.T, text, want string, dirs ...string) {
	t.Helper()
	if _, err := exec.LookPath(python); err != nil {
		t.Skip("needs " + python)
	}
	cmd := exec.Command(python, "-c", prelude+mountsPrelude+strings.ReplaceAll(text, "\t", ""))
	for i := range 4 {
		cmd.Args = append(cmd.Args, dirs[min(i+1, len(dirs)-1)]+"/")
	}
	cmd.Dir = dirs[0]
	out, err := cmd.CombinedOutput()
	if _, module, missing := strings.Cut(string(out), "ModuleNotFoundError: No module named "); missing {
		t.Skip("needs the Python module " + strings.TrimSpace(module))
	}
	if err != nil || strings.TrimSpace(string(out)) != want {
		t.Errorf("%v, want %s:\n%s", err, want, out)
	}
}

// mountHidden mounts the cluster from a new PID namespace, so that the mount cannot see its callers.
func mountHidden(t *testing.T, c *e2e.Cluster) string {
	t.Helper()
	sandbox.NeedRoot(t, "create namespaces")
	dir := t.TempDir()
	mount := c.Command("mount", "--foreground", dir)
	server := exec.Command("unshare", append([]string{"--pid", "--fork", "--kill-child"}, mount.Args...)...)
	server.Env = mount.Env
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = exec.Command("umount", "-l", dir).Run()
		_ = server.Process.Kill()
		_ = server.Wait()
	})
	if out, err := exec.Command("timeout", "60", "sh", "-ec", `until mountpoint -q "$0"; do sleep 0.05; done`, dir).
		CombinedOutput(); err != nil {
		t.Fatalf("wait for the mount: %v\n%s", err, out)
	}
	return dir
}

func TestHiddenCallers(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	hidden, other := mountHidden(t, c), c.Mount()
	t.Run("reads use the page cache", func(t *testing.T) {
		runPython(t, `
			os.mknod("f")
			os.truncate("f", 1)
			for path in "f", other + "f":
			    f, resident = os.open(path, os.O_RDONLY), ctypes.create_string_buffer(1)
			    m = mmap.mmap(f, 1, mmap.MAP_PRIVATE)
			    os.read(f, 1)
			    check(libc.mincore(ctypes.byref(ctypes.c_char.from_buffer(m)), 1, resident))
			    print(resident.raw[0] & 1, end=" ")`, "1 1", hidden, other)
	})
	t.Run("a failed asynchronous write keeps other data", func(t *testing.T) {
		needKernel(t, t.Name())
		runPython(t, `
			f = os.open("g", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
			os.write(f, b"x")
			os.pwrite(os.open(other + "g", os.O_WRONLY), b"y", 1)
			failed = write_async(f, mmap.mmap(-1, 4096), 0x20) < 0 # RWF_NOAPPEND is refused
			print(failed, open(other + "g").read(), attempt(os.ftruncate, f, 0))`, "True xy ok", hidden, other)
	})
}

// splice(2) does not ask for the size, and a mount cannot lower it before it answers a read beyond the end.
func TestUnconfirmedTruncationFailsRead(t *testing.T) {
	needKernel(t, "splice without a getattr")
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	runPython(t, `
		os.close(make("f"))
		os.truncate("f", 9000)
		f, (r, w) = os.open(other + "f", os.O_RDONLY), os.pipe()
		os.truncate("f", 5)
		print(attempt(os.splice, f, w, 9000), len(os.pread(f, 9000, 0)))`, "EIO 5", c.Mount(), c.Mount())
}

// The kernel keeps its size until it has the response to a truncation, which a failover can delay after the commit.
func TestCachedReadDuringOwnTruncation(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	c.Setenv("BENCHFS_FAILPOINTS=mount.truncate.committed=sleep(1s)")
	runPython(t, `
		import threading
		os.mknod("f")
		r, w = os.open("f", os.O_RDONLY), os.open("f", os.O_WRONLY)
		os.write(w, b"x" * 9000); os.fsync(w)
		t = threading.Thread(target=os.ftruncate, args=[w, 5]); t.start()
		while t.is_alive() and os.fstat(r).st_size > 5: pass
		data = os.pread(r, 9000, 0)
		print(len(data), data[:8])`, "5 b'xxxxx'", c.Mount())
}

// The file has at least five bytes throughout the seek, so the kernel's size from before the growth is no valid result.
func TestSeekOvertakenByRemoteTruncation(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	for kernel, failpoints := range listImitations() {
		t.Run(kernel, func(t *testing.T) {
			t.Parallel()
			c := e2e.Up(t, 1)
			c.Setenv("BENCHFS_FAILPOINTS=mount.getattr.before-revalidate=1*sleep(1s);" + failpoints)
			runPython(t, `
				import threading
				os.mknod("f")
				r = os.open(other + "f", os.O_RDONLY)
				os.truncate("f", 9000)
				t = threading.Timer(0.3, os.truncate, ["f", 5]); t.start()
				size = os.lseek(r, 0, os.SEEK_END); t.join()
				print(size in (5, 9000) or size, os.fstat(r).st_size)`, "True 5", c.Mount(), c.Mount())
		})
	}
}

// Another thread's stat leaves it uncertain whether the kernel has the size. An empty file has no byte to store.
func TestOpenAfterRemoteTruncationToZero(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	runPython(t, `
		import threading
		def stat(): t = threading.Thread(target=os.stat, args=[other + "f"]); t.start(); t.join()
		w = os.open("f", os.O_CREAT | os.O_WRONLY | os.O_APPEND); r = os.open(other + "f", os.O_RDONLY)
		os.write(w, b"hello"); stat(); os.ftruncate(w, 0); stat()
		print(os.lseek(r, 0, os.SEEK_END), open(other + "f", "rb").read())`, "0 b''", c.Mount(), c.Mount())
}
