package fusefs

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/sys/unix"
)

// helper is libfuse's program that mounts and unmounts for everyone but root.
const helper = "fusermount3"

// helperFlags are the flags that the helper lets a user choose, as it calls them.
var helperFlags = []struct {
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

// askHelper runs the helper. Its error is what the helper prints.
func askHelper(cmd *exec.Cmd) error {
	out, err := cmd.CombinedOutput()
	if text := bytes.TrimSpace(out); err != nil && len(text) > 0 {
		return errors.New(string(text))
	}
	return err
}

// mountByHelper has the helper mount on dir. It sends the descriptor to serve it by through a socket.
func mountByHelper(dir string, o Options) (int, error) {
	if o.PlainType {
		return -1, errors.New("only root can mount with the plain type fuse")
	}
	source := strings.NewReplacer(`\`, `\\`, ",", `\,`).Replace(o.Source)
	options := []string{"fsname=" + source, "subtype=" + subtype, "default_permissions", fmt.Sprint("max_read=", requestBytes)}
	if o.AllowOther {
		options = append(options, "allow_other")
	}
	for _, f := range helperFlags {
		if o.Flags&f.flag != 0 {
			options = append(options, f.name)
		}
	}
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return -1, os.NewSyscallError("socketpair", err)
	}
	defer unix.Close(ends[0])
	theirs := os.NewFile(uintptr(ends[1]), helper)
	defer theirs.Close()
	cmd := exec.Command(helper, "-o", strings.Join(options, ","), "--", dir)
	cmd.Env = append(os.Environ(), "_FUSE_COMMFD=3")
	cmd.ExtraFiles = []*os.File{theirs}
	if err := askHelper(cmd); err != nil {
		return -1, err
	}
	return receive(ends[0])
}

// receive returns the descriptor that was sent through a socket.
func receive(socket int) (int, error) {
	control := make([]byte, unix.CmsgSpace(4))
	_, n, _, _, err := unix.Recvmsg(socket, make([]byte, 1), control, unix.MSG_CMSG_CLOEXEC)
	if err != nil {
		return -1, os.NewSyscallError("recvmsg", err)
	}
	messages, err := unix.ParseSocketControlMessage(control[:n])
	if err != nil || len(messages) != 1 {
		return -1, fmt.Errorf("%s has sent no descriptor", helper)
	}
	fds, err := unix.ParseUnixRights(&messages[0])
	if err != nil {
		return -1, err
	}
	return fds[0], nil
}
