package mountproc

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/mount/fusefs"
)

// 'benchfs mount --upgrade' sends an upgradeRequest to the mount's control socket. The mount then starts
// that program with its own arguments and TakeOverFlag, so that the successor has the same user,
// environment, namespaces and cgroup.
type (
	upgradeRequest struct{ Program, Token string } // see readToken
	upgradeReply   struct {
		PID   int // of the successor
		Error string
	}
)

// TakeOverFlag names the mount point. The successor inherits these descriptors.
const (
	TakeOverFlag            = "take-over"
	predecessorFD, deviceFD = 3, 4
)

// RequestUpgrade makes this program serve the mount on dir, and returns the ID of the new process.
func RequestUpgrade(ctx context.Context, dir string) (pid int, err error) {
	self, err := os.Executable()
	if err != nil {
		return 0, err
	}
	control, err := fusefs.FindControl(dir)
	switch {
	case errors.Is(err, unix.ENODATA) || errors.Is(err, unix.EOPNOTSUPP):
		return 0, fmt.Errorf("%s is not a BenchFS mount point", dir)
	case err != nil:
		return 0, &os.PathError{Op: "upgrade", Path: dir, Err: err}
	case control == "":
		return 0, errors.New("a mount of 'benchfs run' or with --profile cannot be upgraded")
	case isOnDevice(self, dir): // it would wait for itself on a page fault
		return 0, fmt.Errorf("%s is on the mount; copy it elsewhere and run that copy", self)
	}
	conn, err := new(net.Dialer).DialContext(ctx, "unix", control)
	if err != nil {
		return 0, fmt.Errorf("contact the mount process, which must be in this network namespace: %w", err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	request := upgradeRequest{Program: self}
	if peer := findPeer(conn); peer != nil {
		request.Token = readToken(fmt.Sprint(peer.Pid), control)
	}
	_ = json.NewEncoder(conn).Encode(request) // a refusal may precede it
	var reply upgradeReply
	if err := json.NewDecoder(conn).Decode(&reply); err != nil {
		return 0, fmt.Errorf("upgrade %s: outcome unknown, see the mount's log: %w", dir, err)
	}
	if reply.Error != "" {
		return 0, fmt.Errorf("upgrade %s: %s\n%s", dir, reply.Error, "The previous process still serves the mount.")
	}
	return reply.PID, nil
}

// readToken returns the secret of the mount process pid, or "" if the kernel does not let this process
// inspect that one. The secret is the name of the descriptor whose number ends the control socket's name.
// The UID alone proves too little: a container can share it and the abstract sockets with the host.
func readToken(pid, control string) string {
	token, _ := os.Readlink(filepath.Join("/proc", pid, "fd", filepath.Base(control)))
	return token
}

// findPeer returns the credentials of the other end of a Unix socket, or nil.
func findPeer(conn net.Conn) (peer *unix.Ucred) {
	if raw, err := conn.(*net.UnixConn).SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			if cred, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
				peer = cred
			}
		})
	}
	return peer
}

func isOnDevice(file, dir string) bool {
	var a, b unix.Stat_t
	return unix.Stat(file, &a) == nil && unix.Stat(dir, &b) == nil && a.Dev == b.Dev
}

// upgrader accepts upgrade requests for a mount. The zero value accepts none.
type upgrader struct {
	listener net.Listener
	pending  chan pendingUpgrade
	dir      string   // the mount point
	workDir  string   // against which the arguments are resolved
	args     []string // of this process
	log      *zap.Logger
}

type pendingUpgrade struct {
	upgradeRequest
	conn net.Conn
}

// listenForUpgrades must precede the mount. The caller must close the result.
func (p *Process) listenForUpgrades(dir string, log *zap.Logger) *upgrader {
	if p.Supervised || p.Profile != "" { // they end with their job, and a profile is not handed over
		return &upgrader{}
	}
	l, err := listenControl()
	if err != nil {
		log.Warn("cannot create the control socket; this mount cannot be upgraded", zap.Error(err))
		return &upgrader{}
	}
	u := &upgrader{listener: l, pending: make(chan pendingUpgrade), dir: dir, workDir: "/", args: p.Args, log: log}
	wd, err := syscall.Getwd()
	if resolved, _ := filepath.EvalSymlinks(dir); err == nil && !strings.HasPrefix(wd+"/", resolved+"/") {
		u.workDir = wd
	}
	p.FS.Control = l.Addr().String()
	go acceptAll(l, u.admit)
	return u
}

// acceptAll passes connections to handle until l is closed.
func acceptAll(l net.Listener, handle func(net.Conn)) {
	for {
		if conn, err := l.Accept(); err == nil {
			handle(conn)
		} else if errors.Is(err, net.ErrClosed) {
			return
		} else {
			time.Sleep(time.Second) // out of descriptors
		}
	}
}

func listenControl() (net.Listener, error) {
	token, err := unix.MemfdCreate(rand.Text(), unix.MFD_CLOEXEC) // stays open; see readToken
	if err != nil {
		return nil, err
	}
	// The name is random, so that no other user can occupy it first.
	return net.Listen("unix", fmt.Sprintf("@benchfs/mount/%s/%d", rand.Text(), token))
}

func (u *upgrader) close() {
	if u.listener != nil {
		_ = u.listener.Close()
	}
}

// serve waits until the mount has been handed over, and returns the successor. It returns nil if ctx is
// canceled or ended is closed first.
func (u *upgrader) serve(ctx context.Context, m *fusefs.Mount, ended <-chan struct{}) (next *successor) {
	for next == nil {
		select {
		case <-ended:
			return nil
		case <-ctx.Done():
			return nil
		case p := <-u.pending:
			next = u.upgrade(ctx, m, p)
		}
	}
	return next
}

// admit queues the request on conn, unless its sender could gain privileges by it.
func (u *upgrader) admit(conn net.Conn) {
	p := pendingUpgrade{conn: conn}
	if peer := findPeer(conn); peer == nil || peer.Uid != 0 && int(peer.Uid) != os.Geteuid() {
		p.reply(upgradeReply{Error: "only root and the user who mounted it may do that"})
		return
	}
	go func() {
		if err := json.NewDecoder(conn).Decode(&p.upgradeRequest); err != nil {
			p.reply(upgradeReply{Error: err.Error()})
			return
		}
		if p.Token == "" || p.Token != readToken("self", u.listener.Addr().String()) {
			const why = "this process has fewer privileges than the mount process, or cannot see it in /proc"
			p.reply(upgradeReply{Error: why + "; run it outside any container or sandbox"})
			return
		}
		select {
		case u.pending <- p:
		case <-time.After(time.Second):
			p.reply(upgradeReply{Error: "another upgrade or an unmount is in progress"})
		}
	}()
}

func (p pendingUpgrade) reply(r upgradeReply) {
	_ = json.NewEncoder(p.conn).Encode(r) // the requester may have gone
	_ = p.conn.Close()
}

// successor is the process to which a mount has been handed over.
type successor struct {
	cmd  *exec.Cmd
	conn net.Conn
}

// upgrade serves a request. It returns nil if this process still serves the mount.
func (u *upgrader) upgrade(ctx context.Context, m *fusefs.Mount, p pendingUpgrade) *successor {
	start := time.Now()
	s, err := u.startSuccessor(p.Program, m.Device())
	if err == nil {
		if err = m.HandOver(ctx, s.conn); err != nil {
			_ = s.conn.Close()
			_ = s.cmd.Process.Kill()
			go func() { _ = s.cmd.Wait() }() // it may be waiting for a request to this mount
		}
	}
	if err != nil {
		u.log.Warn("upgrade failed; continuing to serve the mount", zap.String("program", p.Program), zap.Error(err))
		p.reply(upgradeReply{Error: err.Error()})
		return nil
	}
	u.close()
	u.log.Info("mount handed over", zap.String("program", p.Program), zap.Int("pid", s.cmd.Process.Pid),
		zap.Duration("elapsed", time.Since(start)))
	p.reply(upgradeReply{PID: s.cmd.Process.Pid})
	return s
}

func (u *upgrader) startSuccessor(program string, device *os.File) (*successor, error) {
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("socketpair", err)
	}
	theirs := os.NewFile(uintptr(ends[1]), "successor")
	defer theirs.Close()
	conn, err := adoptSocket(ends[0])
	if err != nil {
		return nil, err
	}
	const prefix = "--" + TakeOverFlag + "="
	args := slices.DeleteFunc(slices.Clone(u.args), func(a string) bool { return strings.HasPrefix(a, prefix) })
	cmd := exec.Command(program, slices.Insert(args, slices.Index(args, "mount")+1, prefix+u.dir)...)
	cmd.Dir = u.workDir
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	cmd.ExtraFiles = []*os.File{theirs, device}
	if _, err := os.Stat(cmd.Dir); err != nil {
		cmd.Dir = "/"
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return &successor{cmd, conn}, nil
}

// adoptSocket replaces a descriptor by a connection.
func adoptSocket(fd int) (net.Conn, error) {
	f := os.NewFile(uintptr(fd), "socket")
	defer f.Close()
	return net.FileConn(f)
}

// follow ends this process's part. A foreground mount stays until the successor exits, because its parent
// takes its exit for the end of the mount.
func (s *successor) follow(ctx context.Context, foreground bool) error {
	if !foreground {
		if ctx.Err() != nil {
			return s.cmd.Process.Signal(syscall.SIGTERM)
		}
		return nil
	}
	debug.FreeOSMemory()
	defer context.AfterFunc(ctx, func() { _ = s.conn.Close() })() // not a signal: a second one would kill it
	defer s.conn.Close()
	if err := s.cmd.Wait(); err != nil {
		return fmt.Errorf("upgraded mount process: %w", err)
	}
	return nil
}

// TakeOver takes the mount on dir over from the parent process and serves it.
func (p *Process) TakeOver(ctx context.Context, dir string) error {
	conn, err := adoptSocket(predecessorFD)
	if err != nil {
		return err
	}
	defer conn.Close()
	syscall.CloseOnExec(deviceFD)
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	err = p.serveMount(ctx, dir, func(fs *fusefs.FS) (*fusefs.Mount, error) {
		m, err := fs.TakeOver(ctx, conn, os.NewFile(deviceFD, "/dev/fuse"), p.FUSE)
		if err == nil && p.Foreground {
			go func() {
				_, _ = io.Copy(io.Discard, conn) // see follow
				stop()
			}()
		}
		return m, err
	})
	if err != nil {
		fusefs.RefuseHandOver(conn, p.FormatError(err))
	}
	return err
}
