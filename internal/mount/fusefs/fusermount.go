package fusefs

import (
	"bytes"
	"cmp"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// mountsDirectly reports whether this process calls mount(2) itself. fusermount would add nothing to the rights of
// root, or of a user to whom a container or a user namespace has given the capability.
func mountsDirectly() bool { return os.Geteuid() == 0 || hasSysAdmin() }

func hasSysAdmin() bool {
	var sets [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0])
	return err == nil && sets[0].Effective&(1<<unix.CAP_SYS_ADMIN) != 0
}

// findFusermount returns the path of libfuse's setuid program for unprivileged mounts and unmounts, whose name
// depends on the major version. It prefers a setuid copy anywhere to an earlier one in PATH without privileges,
// such as that of a conda environment.
func findFusermount() (string, error) {
	unprivileged := ""
	for _, dir := range append(filepath.SplitList(os.Getenv("PATH")), "/usr/bin", "/bin") {
		for _, name := range []string{"fusermount3", "fusermount"} {
			path := filepath.Join(dir, name)
			if _, err := exec.LookPath(path); err != nil || !filepath.IsAbs(path) {
				continue
			}
			if isSetuidRoot(path) {
				return path, nil
			}
			unprivileged = cmp.Or(unprivileged, path)
		}
	}
	if unprivileged == "" {
		return "", errors.New("found neither fusermount3 nor fusermount")
	}
	return unprivileged, nil // it may have file capabilities instead
}

// fusermountFlags maps the mount flags permitted to unprivileged users to their option names.
var fusermountFlags = []struct {
	flag uintptr
	name string
}{
	{unix.MS_RDONLY, "ro"},
	{unix.MS_NOEXEC, "noexec"},
	{unix.MS_NOATIME, "noatime"},
	{unix.MS_NODIRATIME, "nodiratime"},
	{unix.MS_SYNCHRONOUS, "sync"},
	{unix.MS_DIRSYNC, "dirsync"},
}

// runFusermount runs the program, which sends a new mount's descriptor to socket. If it fails, the error is its output.
func runFusermount(socket *os.File, args ...string) error {
	path, err := findFusermount()
	if err != nil {
		return err
	}
	cmd := exec.Command(path, args...)
	cmd.Env = append(os.Environ(), "_FUSE_COMMFD=3")
	cmd.ExtraFiles = []*os.File{socket}
	out, err := cmd.CombinedOutput()
	if text := bytes.TrimSpace(out); err != nil && len(text) > 0 {
		return errors.New(string(text))
	}
	return err
}

// mountUnprivileged mounts on dir with fusermount and returns the /dev/fuse descriptor, which it
// receives over a socket.
func mountUnprivileged(dir string, o Options) (int, error) {
	// PlainType is implemented only for a direct mount(2). Failing is better than mounting with another type than
	// was asked for.
	if o.PlainType {
		return -1, errors.New("only root can mount with the plain type fuse")
	}

	// The source is usually a list of servers, whose commas would otherwise start new options.
	source := strings.NewReplacer(`\`, `\\`, ",", `\,`).Replace(o.Source)
	options := append(o.listCommon(), "fsname="+source, "subtype="+subtype)
	for _, f := range fusermountFlags {
		if o.Flags&f.flag != 0 {
			options = append(options, f.name)
		}
	}

	// fusermount sends the descriptor and exits. The socket buffers that message, so it can be received afterwards.
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return -1, os.NewSyscallError("socketpair", err)
	}
	defer unix.Close(ends[0])
	childEnd := os.NewFile(uintptr(ends[1]), "fusermount")
	defer childEnd.Close()
	if err := runFusermount(childEnd, "-o", strings.Join(options, ","), "--", dir); err != nil {
		return -1, err
	}
	return receiveFD(ends[0])
}

// receiveFD receives a file descriptor from a Unix socket.
func receiveFD(socket int) (int, error) {
	control := make([]byte, unix.CmsgSpace(4)) // one descriptor, a C int
	_, n, _, _, err := unix.Recvmsg(socket, make([]byte, 1), control, unix.MSG_CMSG_CLOEXEC)
	if err != nil {
		return -1, os.NewSyscallError("recvmsg", err)
	}
	messages, err := unix.ParseSocketControlMessage(control[:n])
	if err != nil || len(messages) != 1 {
		return -1, errors.New("received no descriptor of /dev/fuse")
	}
	fds, err := unix.ParseUnixRights(&messages[0])
	if err != nil {
		return -1, err
	}
	return fds[0], nil
}
