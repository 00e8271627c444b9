//go:build ucx && cgo

package ucx

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/benchfs/benchfs/test/sandbox"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

func TestMain(m *testing.M) {
	if addr := os.Getenv("UCX_TEST_PEER"); addr != "" {
		os.Exit(peerMain(addr))
	}
	sandbox.Enter()
	goleak.VerifyTestMain(m)
}

const large = 4 << 20

// peerMain runs in a child process. It dials addr and exchanges large frames until it is killed.
func peerMain(addr string) int {
	c, err := tcp.New(tcp.Config{Upgrade: Upgrade(zap.NewNop())}).Dial(context.Background(), addr)
	if err != nil {
		return 1
	}
	go func() {
		for c.Send(nil, make([]byte, large)) == nil {
		}
	}()
	for err == nil {
		_, _, err = c.Recv(allocBody)
	}
	return 0
}

func allocBody(_ []byte, n int) ([]byte, error) { return make([]byte, n), nil }

func listen(t *testing.T, stall time.Duration) transport.Listener {
	t.Helper()
	return listenWith(t, tcp.Config{StallTimeout: stall, Upgrade: Upgrade(zaptest.NewLogger(t))})
}

// recordUpgrades returns an upgrade function that also reports its first stream.
func recordUpgrades(t *testing.T) (upgrade func(net.Conn, time.Duration) (net.Conn, error), first <-chan *stream) {
	inner, upgraded := Upgrade(zaptest.NewLogger(t)), make(chan *stream, 1)
	return func(nc net.Conn, stall time.Duration) (net.Conn, error) {
		c, err := inner(nc, stall)
		s, ok := c.(*stream)
		if !ok {
			return nil, errors.Join(err, errors.New("connection fell back to TCP"))
		}
		select {
		case upgraded <- s:
		default:
		}
		return s, nil
	}, upgraded
}

func listenWith(t *testing.T, cfg tcp.Config) transport.Listener {
	t.Helper()
	l, err := tcp.New(cfg).Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l
}

func accept(t *testing.T, l transport.Listener) transport.Conn {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	c, err := l.Accept(ctx)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// TestPeerDies kills or freezes a peer during large transfers in both directions. Send and Recv
// must return, all staging memory must be freed, and other peers must be unaffected.
func TestPeerDies(t *testing.T) {
	for _, tt := range []struct {
		name   string
		signal syscall.Signal
		memory memory
	}{
		{"frozen", syscall.SIGSTOP, heap},
		{"frozen", syscall.SIGSTOP, pool},
		{"killed", syscall.SIGKILL, heap},
		{"killed", syscall.SIGKILL, pool},
	} {
		t.Run(tt.name+"/"+string(tt.memory), func(t *testing.T) {
			t.Parallel()
			out, in := tt.memory.alloc(t, large), tt.memory.alloc(t, large)
			upgrade, upgraded := recordUpgrades(t)
			l := listenWith(t, tcp.Config{StallTimeout: time.Hour, Upgrade: upgrade})
			spawn := func() (*exec.Cmd, transport.Conn) {
				cmd := exec.Command(os.Args[0])
				cmd.Env = append(os.Environ(), "UCX_TEST_PEER="+l.Addr())
				if err := cmd.Start(); err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() {
					_ = cmd.Process.Kill()
					_ = cmd.Wait()
				})
				return cmd, accept(t, l)
			}
			cmd, c := spawn()
			_, healthy := spawn()
			for range 2 {
				if err := c.Send(nil, out); err != nil {
					t.Fatal(err)
				}
				if _, _, err := c.Recv(allocBody); err != nil {
					t.Fatal(err)
				}
			}
			if s := <-upgraded; tt.signal == syscall.SIGSTOP { // only a timeout detects this
				s.w.mu.Lock()
				s.stall = 200 * time.Millisecond
				s.w.mu.Unlock()
			}
			sent, received := make(chan error, 1), make(chan error, 1)
			go func() {
				var err error
				for err == nil {
					err = c.Send(nil, out)
				}
				sent <- err
			}()
			go func() {
				var err error
				for err == nil {
					_, _, err = c.Recv(func([]byte, int) ([]byte, error) { return in, nil })
				}
				received <- err
			}()
			begin := time.Now()
			if err := cmd.Process.Signal(tt.signal); err != nil {
				t.Fatal(err)
			}
			t.Logf("send: %v, receive: %v, after %v", <-sent, <-received, time.Since(begin))
			for range 3 {
				if _, _, err := healthy.Recv(allocBody); err != nil {
					t.Fatalf("Recv from the healthy peer: %v", err)
				}
			}
			healthy.Close()
			waitUnstaged(t)
		})
	}
}

// dialRaw returns an unframed UCX stream to l, for sending arbitrary bytes.
func dialRaw(t *testing.T, l transport.Listener) net.Conn {
	t.Helper()
	nc, err := net.Dial("tcp", l.Addr())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	if _, err := nc.Write([]byte("BNFS\x0b\x0br\x02")); err != nil {
		t.Fatal(err)
	}
	reply := make([]byte, 8)
	if _, err := io.ReadFull(nc, reply); err != nil || reply[7]&2 == 0 {
		t.Fatalf("handshake: %q, %v", reply, err)
	}
	s, err := (&upgrader{log: zaptest.NewLogger(t)}).upgrade(nc, 15*time.Second)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

// TestBadFrames sends oversized, corrupt and truncated frames.
func TestBadFrames(t *testing.T) {
	for _, tt := range []struct {
		name  string
		bytes string
		want  error
	}{
		{"long head", "\xff\xff\xff\x7f\x00\x00\x00\x00\x00\x00\x00\x00", transport.ErrTooLong},
		{"long body", "\x00\x00\x00\x00\xff\xff\xff\xff\x00\x00\x00\x00", transport.ErrTooLong},
		{"checksum", "\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00", transport.ErrProtocol},
		{"half a prefix", "\x00\x00\x00\x00\x00", transport.ErrTimeout},
		{"long message", string(make([]byte, 1<<20)), transport.ErrProtocol},
	} {
		t.Run(tt.name, func(t *testing.T) {
			l := listen(t, 300*time.Millisecond)
			raw := dialRaw(t, l)
			if _, err := raw.Write([]byte(tt.bytes)); err != nil {
				t.Fatal(err)
			}
			if _, _, err := accept(t, l).Recv(allocBody); !errors.Is(err, tt.want) {
				t.Errorf("Recv = %v, want %v", err, tt.want)
			}
		})
	}
}

// TestSlowPeer sends to a peer that stays connected but never reads.
func TestSlowPeer(t *testing.T) {
	for _, size := range []int{100, 1 << 20} {
		t.Run(strconv.Itoa(size), func(t *testing.T) {
			l := listen(t, time.Second)
			dialRaw(t, l)
			c := accept(t, l)
			var err error
			for begin := time.Now(); err == nil; {
				if err = c.Send(nil, bytes.Repeat([]byte{1}, size)); time.Since(begin) > 20*time.Second {
					t.Fatal("Send did not time out")
				}
			}
			if !errors.Is(err, transport.ErrTimeout) {
				t.Errorf("Send = %v, want %v", err, transport.ErrTimeout)
			}
		})
	}
}
