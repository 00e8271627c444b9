package preauth

import (
	"errors"
	"math/rand/v2"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

const testLimit = 64

// fakePort is a listening socket with a backlog. It fails the test if too many unauthenticated sockets are open.
type fakePort struct {
	net.Listener
	t        *testing.T
	backlog  chan *fakeSocket
	failures atomic.Int64 // of the next calls of Accept
	open     atomic.Int64 // accepted sockets of attackers
}

type fakeSocket struct {
	net.Conn
	port      *fakePort
	host      int
	handshake time.Duration // 0 for an attacker
	admitted  chan struct{}
	closed    chan struct{}
	closing   sync.Once
}

func (s *fakeSocket) RemoteAddr() net.Addr {
	return &net.TCPAddr{IP: net.IPv4(10, 0, byte(s.host>>8), byte(s.host))}
}

func (s *fakeSocket) Close() error {
	s.closing.Do(func() {
		if s.handshake == 0 {
			s.port.open.Add(-1)
		}
		close(s.closed)
	})
	return nil
}

func (s *fakeSocket) isClosed() bool {
	select {
	case <-s.closed:
		return true
	default:
		return false
	}
}

func (p *fakePort) Accept() (net.Conn, error) {
	if p.failures.Add(-1) >= 0 {
		return nil, &net.OpError{Op: "accept", Err: os.NewSyscallError("accept4", syscall.EMFILE)}
	}
	s, ok := <-p.backlog
	if !ok {
		return nil, net.ErrClosed
	}
	if s.handshake == 0 && p.open.Add(1) > testLimit+1 {
		p.t.Error("too many unauthenticated sockets are open")
	}
	return s, nil
}

func (p *fakePort) Close() error {
	close(p.backlog)
	return nil
}

func (p *fakePort) dial(host int, handshake time.Duration) *fakeSocket {
	s := &fakeSocket{
		port: p, host: host, handshake: handshake, admitted: make(chan struct{}), closed: make(chan struct{}),
	}
	p.backlog <- s
	return s
}

func listen(t *testing.T) (*fakePort, *Listener) {
	p := &fakePort{t: t, backlog: make(chan *fakeSocket, 10_000)}
	return p, Listen(p, testLimit)
}

// serve admits each peer when its handshake time has passed.
func serve(l *Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		if s := Find(c).NetConn().(*fakeSocket); s.handshake > 0 {
			time.AfterFunc(s.handshake, func() {
				Find(c).Admit()
				close(s.admitted)
			})
		}
	}
}

func TestLegitimatePeersGetIn(t *testing.T) {
	for name, tt := range map[string]struct {
		peers, hosts int           // the flood comes from the first of the hosts if sharesHost is set
		handshake    time.Duration // the longest
		attackers    int
		sharesHost   bool
		within       time.Duration
	}{
		"512 hosts at once":          {512, 512, 100 * time.Millisecond, 0, false, time.Second},
		"512 slow hosts":             {512, 512, time.Second, 0, false, 8 * time.Second},
		"512 slow peers on one host": {512, 1, time.Second, 0, false, 8 * time.Second},
		"512 hosts in a flood":       {512, 512, 50 * time.Millisecond, 3500, false, 5 * time.Second},
		"hosts behind a long flood":  {8, 8, 50 * time.Millisecond, 9000, false, 3 * time.Second},
		"slow hosts in a flood":      {8, 8, 10 * time.Second, 4096, false, 15 * time.Second},
		"peers on the flooding host": {64, 1, 15 * time.Millisecond, 4096, true, 5 * time.Second},
	} {
		for seed := range uint64(3) {
			synctest.Test(t, func(t *testing.T) {
				random := rand.New(rand.NewPCG(seed, 0))
				port, l := listen(t)
				defer l.Close()
				go serve(l)

				floodHost := tt.hosts
				if tt.sharesHost {
					floodHost = 0
					<-port.dial(floodHost, time.Millisecond).admitted // the job has started there
				}
				var peers []*fakeSocket
				for _, i := range random.Perm(tt.peers + tt.attackers) {
					if i < tt.peers {
						handshake := 1 + time.Duration(random.Int64N(int64(tt.handshake)))
						peers = append(peers, port.dial(i%tt.hosts, handshake))
					} else {
						port.dial(floodHost, 0)
					}
				}
				start := time.Now()
				for _, s := range peers {
					<-s.admitted
				}
				if took := time.Since(start); took > tt.within {
					t.Errorf("%s, seed %d: took %v, want at most %v", name, seed, took, tt.within)
				}

				time.Sleep(2 * maxPendingTime)
				if n := port.open.Load(); n != 0 {
					t.Errorf("%s, seed %d: %d attackers are still connected", name, seed, n)
				}
				for i, s := range peers {
					if s.isClosed() {
						t.Fatalf("%s, seed %d: peer %d was disconnected", name, seed, i)
					}
				}
			})
		}
	}
}

func TestAcceptSurvivesEMFILE(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		port, l := listen(t)
		defer l.Close()
		port.failures.Store(100)
		port.dial(0, 0)
		if _, err := l.Accept(); err != nil {
			t.Error(err)
		}
	})
}

func TestCloseEndsOnlyPendingConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		port, l := listen(t)
		go serve(l)
		peer := port.dial(0, time.Millisecond)
		<-peer.admitted
		for range testLimit + 1 {
			port.dial(0, 0)
		}
		synctest.Wait()
		l.Close()
		synctest.Wait()
		if port.open.Load() != 0 || peer.isClosed() {
			t.Errorf("%d attackers are connected; admitted peer closed: %v", port.open.Load(), peer.isClosed())
		}
		if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
			t.Errorf("Accept = %v", err)
		}
	})
}

func TestAdmitUpTo(t *testing.T) {
	port, l := listen(t)
	defer l.Close()
	var conns [3]*Conn
	for i := range conns {
		port.dial(0, 0)
		c, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		conns[i] = Find(c)
	}
	for i := range 2 {
		for range 2 {
			if !conns[i].AdmitUpTo(1) || conns[i+1].AdmitUpTo(1) {
				t.Errorf("connection %d is not the only one admitted", i)
			}
		}
		conns[i].Close()
		conns[i].Close()
	}
}
