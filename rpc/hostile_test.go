package rpc_test

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/loopback"
)

// Frame kinds, as specified in docs/contributing/protocol.md.
const (
	welcome = 1 + iota
	busy
	call
	reply
	refuse
	cancel
	drain
)

// head encodes a frame head: the given header fields followed by m.
func head(m codec.Message, numbers ...uint64) []byte {
	c := codec.NewEncoder(nil)
	for _, n := range numbers {
		codec.Uint(c, &n)
	}
	if m != nil {
		m.Code(c)
	}
	return c.Bytes()
}

func discard([]byte, int) ([]byte, error) { return nil, nil }

// dialRaw returns a connection on which the server's welcome has been read.
func dialRaw(t testing.TB, tr transport.Transport, addr string) transport.Conn {
	t.Helper()
	c, err := tr.Dial(t.Context(), addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	if h, _, err := c.Recv(discard); err != nil || !bytes.Equal(h, []byte{welcome}) {
		t.Fatalf("first frame % x, %v, want a welcome", h, err)
	}
	return c
}

// TestHostileFrames checks how the server handles malformed and unexpected frames.
func TestHostileFrames(t *testing.T) {
	hello := &text{"hello"}
	for _, tt := range []struct {
		name   string
		frames [][]byte
		body   []byte
		class  int // expected status class; -1 means the connection is closed
	}{
		{"empty head", [][]byte{{}}, nil, -1},
		{"unknown kind", [][]byte{{99}}, nil, -1},
		{"reply sent to the server", [][]byte{head(hello, reply, 1)}, nil, -1},
		{"call number beyond the limit", [][]byte{head(hello, call, 1<<14, 0x7001, 0, 0)}, nil, -1},
		{
			"call number in use",
			[][]byte{head(hello, call, 1, 0x7003, 0, 0), head(hello, call, 1, 0x7003, 0, 0)},
			nil,
			-1,
		},
		{"truncated header", [][]byte{{call, 1}}, nil, -1},
		{
			"cancel of unknown call",
			[][]byte{head(nil, cancel, 200), head(hello, call, 1, 0x7001, 0, 0)},
			nil, int(wire.OK),
		},
		{"unknown method", [][]byte{head(hello, call, 1, 0x7fff, 0, 0)}, nil, int(wire.Errno)},
		{
			"unknown method with a body",
			[][]byte{head(hello, call, 1, 0x7fff, 0, 0)},
			make([]byte, 100),
			int(wire.Errno),
		},
		{"unexpected body", [][]byte{head(hello, call, 1, 0x7001, 0, 0)}, make([]byte, 1<<20), int(wire.OK)},
		{"malformed fields", [][]byte{head(nil, call, 1, 0x7001, 0, 0, 100)}, nil, int(wire.Broken)},
		{"hop beyond the limit", [][]byte{head(hello, call, 1, 0x7001, 239, 0)}, make([]byte, 10), int(wire.Broken)},
		{"huge timeout", [][]byte{head(hello, call, 1, 0x7001, 0, 1<<63)}, nil, int(wire.OK)},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := loopback.New(loopback.Config{})
				reg := prometheus.NewPedanticRegistry()
				h, _ := startBlockedAt(t, n, rpc.ServerConfig{Registerer: reg})
				c := dialRaw(t, n.Node("attacker"), h.addr)
				for _, f := range tt.frames {
					if err := c.Send(f, tt.body); err != nil {
						t.Fatal(err)
					}
				}
				got, _, err := c.Recv(discard)
				if tt.class < 0 && err == nil ||
					tt.class >= 0 && !bytes.HasPrefix(got, head(nil, reply, 1, uint64(tt.class))) {
					t.Errorf("reply % x, %v, want class %d", got, err, tt.class)
				}
				synctest.Wait()
				refused := 0
				if tt.class < 0 {
					refused = 1
				}
				expectMetric(t, reg, `benchfs_rpc_connections_refused_total{reason="garbage"}`, refused)
				if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, hello); err != nil {
					t.Errorf("call from another client: %v", err)
				}
			})
		})
	}
}

// expectMetric checks the value of one series, given in PromQL notation.
func expectMetric(t *testing.T, reg *prometheus.Registry, sample string, want int) {
	t.Helper()
	name, _, _ := strings.Cut(sample, "{")
	var all bytes.Buffer
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() != name {
			continue
		}
		for _, m := range f.GetMetric() {
			var labels []string
			for _, l := range m.GetLabel() {
				labels = append(labels, fmt.Sprintf("%s=%q", l.GetName(), l.GetValue()))
			}
			s := name
			if len(labels) > 0 {
				s += "{" + strings.Join(labels, ",") + "}"
			}
			value := m.GetCounter().GetValue() + m.GetGauge().GetValue() + float64(m.GetHistogram().GetSampleCount())
			fmt.Fprintln(&all, s, value)
			if s == sample && value == float64(want) {
				return
			}
		}
	}
	t.Errorf("want %s %d, got\n%s", sample, want, &all)
}

func TestBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := loopback.New(loopback.Config{})
		reg := prometheus.NewPedanticRegistry()
		h, _ := startBlockedAt(t, n, rpc.ServerConfig{MaxConns: 1, Registerer: reg})
		c := dialRaw(t, n.Node("first"), h.addr)
		if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{}); err == nil ||
			!strings.Contains(err.Error(), "too many connections") {
			t.Errorf("err = %v, want too many connections", err)
		}
		expectMetric(t, reg, `benchfs_rpc_connections_refused_total{reason="busy"}`, 1)
		expectMetric(t, reg, `benchfs_rpc_connections`, 1)
		c.Close()
		time.Sleep(time.Second)
		if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{}); err != nil {
			t.Errorf("call after a connection slot was freed: %v", err)
		}
		expectMetric(t, reg, `benchfs_rpc_connections_total`, 2)
	})
}

// TestMetrics checks the client and server call counters.
func TestMetrics(t *testing.T) {
	n := loopback.New(loopback.Config{})
	served, made := prometheus.NewPedanticRegistry(), prometheus.NewPedanticRegistry()
	h := start(t, n.Node("node"), rpc.ServerConfig{Registerer: served}, func(s *rpc.Server) {
		serveEcho(s)
		rpc.Handle(s, block, func(context.Context, *text) (*text, error) { return nil, wire.Fail(2) })
	})
	client := rpc.NewClient(rpc.ClientConfig{Transport: n.Node("client"), Registerer: made})
	defer client.Close()
	for range 3 {
		_, _ = rpc.Call(t.Context(), client, h.addr, echo, &text{})
		_, _ = rpc.Call(t.Context(), client, h.addr, block, &text{})
	}
	_, _ = rpc.Call(t.Context(), client, "nowhere:1", echo, &text{})
	for _, side := range []struct {
		reg    *prometheus.Registry
		prefix string
	}{{served, "benchfs_rpc_"}, {made, "benchfs_rpc_client_"}} {
		expectMetric(t, side.reg, side.prefix+`requests_total{code="ok",method="test.echo"}`, 3)
		expectMetric(t, side.reg, side.prefix+`requests_total{code="enoent",method="test.block"}`, 3)
		expectMetric(t, side.reg, side.prefix+`request_seconds{method="test.block"}`, 3)
		if problems, err := testutil.GatherAndLint(side.reg); err != nil || len(problems) > 0 {
			t.Errorf("%v, %v", problems, err)
		}
	}
	expectMetric(t, made, `benchfs_rpc_client_requests_total{code="unavailable",method="test.echo"}`, 1)
	expectMetric(t, served, `benchfs_rpc_connections`, 1)
}

// FuzzFrames checks that the server keeps serving other clients after two arbitrary frames.
func FuzzFrames(f *testing.F) {
	f.Add(head(&text{"hello"}, call, 1, 0x7001, 0, 0), head(&text{"hello"}, call, 1, 0x7002, 0, 0), uint16(0))
	f.Add(head(&text{"hello"}, call, 1, 0x7004, 0, 0), head(nil, cancel, 1), uint16(100))
	f.Add(head(nil, drain), []byte{}, uint16(1))
	f.Add(head(&text{"hello"}, call, 1, 0x7004, 3, 1<<63), head(&text{}, reply, 1, 0), uint16(50_000))
	n := loopback.New(loopback.Config{})
	h := start(f, n.Node("node"), rpc.ServerConfig{}, serveEcho)
	attacker := n.Node("attacker")
	f.Fuzz(func(t *testing.T, first, second []byte, body uint16) {
		c := dialRaw(t, attacker, h.addr)
		for _, frame := range [][]byte{first, second} {
			_ = c.Send(frame, make([]byte, body)) // the server may have disconnected
		}
		c.Close()
		if r, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{"friend"}); err != nil || r.S != "friend" {
			t.Errorf("call from another client = %v, %v", r, err)
		}
	})
}
