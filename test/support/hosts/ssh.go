package hosts

import (
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// sshFailed is the exit status of ssh when the command has none.
const sshFailed = 255

// The hosts' ssh is the calling program under another name.
func init() {
	if filepath.Base(os.Args[0]) != "ssh" {
		return
	}
	status, err := runSSH(os.Args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "ssh:", err)
		status = sshFailed
	}
	os.Exit(status)
}

// message is the unit of the protocol in both directions. The client's first one holds the command.
type message struct {
	FD     int
	Data   []byte // empty at the end of standard input, and with Status
	Status int
}

// channel carries messages over a TCP connection between two hosts, so it is subject to their network faults.
type channel struct {
	in  *gob.Decoder
	out *gob.Encoder // safe for concurrent use
}

func newChannel(c net.Conn) channel { return channel{gob.NewDecoder(c), gob.NewEncoder(c)} }

func (c channel) receive() (m message, err error) {
	err = c.in.Decode(&m)
	return m, err
}

// forward sends what it reads from r, until either side fails.
func (c channel) forward(fd int, r io.Reader) {
	for buf := make([]byte, 32<<10); ; {
		n, err := r.Read(buf)
		if err != nil || c.out.Encode(message{FD: fd, Data: buf[:n]}) != nil {
			return
		}
	}
}

// setKeepAlive imitates ServerAliveInterval, with the default of ServerAliveCountMax.
func setKeepAlive(dialer *net.Dialer, interval time.Duration) {
	const probes = 3
	dialer.KeepAliveConfig = net.KeepAliveConfig{Enable: true, Idle: interval, Interval: interval, Count: probes}

	// TCP sends no probes while it has unacknowledged data, so that case needs a limit of its own.
	milliseconds := int((probes * interval).Milliseconds())
	dialer.Control = func(_, _ string, c syscall.RawConn) (err error) {
		controlErr := c.Control(func(fd uintptr) {
			err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, milliseconds)
		})
		return errors.Join(controlErr, err)
	}
}

// runSSH ignores all options but -o ConnectTimeout and -o ServerAliveInterval. Like ssh, it does not notice a silent
// server without the latter.
func runSSH(args []string) (status int, err error) {
	dialer := net.Dialer{KeepAlive: -1}
	for ; len(args) > 1 && strings.HasPrefix(args[0], "-"); args = args[1:] {
		if len(args[0]) == 2 && strings.ContainsAny(args[0], "oilpF") {
			args = args[1:]
		}
		if _, seconds, ok := strings.Cut(args[0], "ConnectTimeout="); ok {
			dialer.Timeout, err = time.ParseDuration(seconds + "s")
			if err != nil {
				return 0, err
			}
		}
		if _, seconds, ok := strings.Cut(args[0], "ServerAliveInterval="); ok {
			interval, err := time.ParseDuration(seconds + "s")
			if err != nil {
				return 0, err
			}
			setKeepAlive(&dialer, interval)
		}
	}
	if len(args) < 2 {
		return 0, errors.New("usage: ssh [OPTION...] HOST COMMAND")
	}
	conn, err := dialer.Dial("tcp4", net.JoinHostPort(args[0], "22"))
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	c := newChannel(conn)
	if err := c.out.Encode(message{Data: []byte(strings.Join(args[1:], " "))}); err != nil {
		return 0, err
	}
	go func() {
		c.forward(0, os.Stdin)
		_ = c.out.Encode(message{}) // receive reports a broken connection
	}()
	signal.Ignore(syscall.SIGPIPE) // ssh survives a closed output
	for outputs := []*os.File{1: os.Stdout, 2: os.Stderr}; ; {
		m, err := c.receive()
		if err != nil || len(m.Data) == 0 {
			return m.Status, err
		}
		_, _ = outputs[m.FD].Write(m.Data)
	}
}

// sshServer runs commands on a host. As under sshd without a terminal, a command whose client dies gets no signal: its
// input ends, and its output becomes a broken pipe.
type sshServer struct {
	host     *Host
	stop     func() // closes all sockets; nil until listen
	sessions sync.WaitGroup
}

// listen runs inside the host's namespaces.
func (s *sshServer) listen() error {
	l, err := (&net.ListenConfig{KeepAlive: -1}).Listen(context.Background(), "tcp4", ":22")
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	s.stop = func() {
		cancel()
		_ = l.Close()
	}
	s.sessions.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			s.sessions.Go(func() {
				defer conn.Close()
				defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
				_ = s.serve(conn) // the client reports the closed connection
			})
		}
	})
	return nil
}

func (s *sshServer) serve(conn net.Conn) error {
	c := newChannel(conn)
	request, err := c.receive()
	if err != nil {
		return err
	}
	cmd := s.host.newShell("set +e; " + string(request.Data)) // as under sshd
	addrs := conn.RemoteAddr().String() + " " + conn.LocalAddr().String()
	cmd.Env = append(cmd.Env, "SSH_CONNECTION="+strings.ReplaceAll(addrs, ":", " "))
	stdinEnd, stdin, inErr := os.Pipe()
	stdout, stdoutEnd, outErr := os.Pipe()
	stderr, stderrEnd, errErr := os.Pipe()
	defer closeFiles(stdin, stdout, stderr)
	cmd.Stdin = stdinEnd
	cmd.Stdout = stdoutEnd
	cmd.Stderr = stderrEnd
	var command *Command
	if err = errors.Join(inErr, outErr, errErr); err == nil {
		command, err = s.host.start(cmd)
	}
	closeFiles(stdinEnd, stdoutEnd, stderrEnd)
	if err != nil {
		return err
	}
	s.sessions.Go(func() {
		var output sync.WaitGroup
		output.Go(func() { c.forward(1, stdout) })
		c.forward(2, stderr)
		output.Wait()
		<-command.done
		_ = c.out.Encode(message{Status: command.status & sshFailed}) // the client may be gone
	})
	for {
		m, err := c.receive()
		if err != nil {
			return err
		}
		if _, err := stdin.Write(m.Data); err != nil || len(m.Data) == 0 {
			closeFiles(stdin)
		}
	}
}

func closeFiles(files ...*os.File) {
	for _, f := range files {
		_ = f.Close()
	}
}

// close must follow the end of the host's processes.
func (s *sshServer) close() error {
	if s.stop != nil {
		s.stop()
	}
	s.sessions.Wait()
	return nil
}
