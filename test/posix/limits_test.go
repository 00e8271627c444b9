package posix

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/sandbox"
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
	if out, err := exec.Command("timeout", "60", "sh", "-c", `until mountpoint -q "$0"; do sleep 0.05; done`, dir).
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
	t.Run("reads bypass the page cache", func(t *testing.T) {
		runPython(t, `
			os.mknod("f")
			os.truncate("f", 1)
			for path in "f", other + "f":
			    f, resident = os.open(path, os.O_RDONLY), ctypes.create_string_buffer(1)
			    m = mmap.mmap(f, 1, mmap.MAP_PRIVATE)
			    os.read(f, 1)
			    check(libc.mincore(ctypes.byref(ctypes.c_char.from_buffer(m)), 1, resident))
			    print(resident.raw[0] & 1, end=" ")`, "0 1", hidden, other)
	})
	t.Run("a failed asynchronous write keeps other data", func(t *testing.T) {
		runPython(t, `
			f = os.open("g", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
			os.write(f, b"x")
			os.pwrite(os.open(other + "g", os.O_WRONLY), b"y", 1)
			failed = write_async(f, mmap.mmap(-1, 4096), 0x20) < 0 # RWF_NOAPPEND is refused
			print(failed, open(other + "g").read(), attempt(os.ftruncate, f, 0))`, "True xy ok", hidden, other)
	})
}

// The second half of the buffer is a mapping on a stopped mount, so the write stalls between its parts.
func TestOvertakenAppendIsShort(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	source := c.MountForeground()
	runPython(t, fmt.Sprintf(`
		import signal
		server, half = %d, 1 << 20
		os.mknod("source")
		os.truncate("source", 2 * half)
		f, g = (os.open(d + "f", os.O_CREAT | os.O_WRONLY | os.O_APPEND) for d in ("", other))
		buf = mmap.mmap(os.open(cached + "source", os.O_RDONLY), 0, prot=mmap.PROT_READ)
		buf.madvise(mmap.MADV_RANDOM)
		buf[:half]
		os.kill(server, signal.SIGSTOP)
		if not os.fork():
		    print(os.write(f, buf) // half)
		    sys.exit()
		try:
		    deadline = time.monotonic() + 60
		    while os.fstat(g).st_size < half and time.monotonic() < deadline:
		        time.sleep(0.01)
		    os.write(g, b"y")
		finally:
		    os.kill(server, signal.SIGCONT)
		os.wait()
		print(os.fstat(g).st_size - half)`, source.Process.Pid), "1\n1", c.Mount(), c.Mount(), source.Dir)
}

// Without a shell, a mount cannot lower the kernel's size before it answers a read beyond the end.
func TestUnconfirmedTruncationFailsRead(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	runPython(t, fmt.Sprintf(`
		check(libc.unshare(0x20000))
		check(libc.mount(None, b"/", None, 0x44000, None)) # MS_REC | MS_PRIVATE
		check(libc.mount(b"/dev/null", b"/bin/sh", None, 0x1000, None)) # MS_BIND
		program, servers, root = %q, %q, %q
		server = subprocess.Popen([program, "mount", "--foreground", "--server", servers, root],
		      stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
		try:
		    while not os.path.ismount(root) and server.poll() is None:
		        time.sleep(0.05)
		    os.close(make("f"))
		    os.truncate("f", 9000)
		    f, (r, w) = os.open(root + "/f", os.O_RDONLY), os.pipe()
		    os.truncate("f", 5)
		    print(attempt(os.splice, f, w, 9000), len(os.pread(f, 9000, 0)))
		finally:
		    server.kill()`, c.Command().Path, strings.Join(c.Servers, ","), t.TempDir()), "EIO 5", c.Mount())
}
