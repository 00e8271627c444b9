package client_test

import (
	"bytes"
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

// sluggish is a transport over which data comes late: all that one node sends as long as slow is set, and once from any.
type sluggish struct {
	transport.Transport
	addr string
	slow *atomic.Bool
	once *atomic.Bool
}

const lateness = 200 * time.Millisecond

func (s sluggish) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	c, err := s.Transport.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return sluggishConn{c, s, addr == s.addr}, nil
}

type sluggishConn struct {
	transport.Conn
	sluggish
	here bool
}

func (c sluggishConn) Recv(place transport.Place) (head, body []byte, err error) {
	head, body, err = c.Conn.Recv(place)
	if len(body) > 0 && c.here && c.slow.Load() {
		time.Sleep(lateness)
	}
	if len(body) > 0 && c.once.CompareAndSwap(true, false) {
		time.Sleep(time.Second)
	}
	return head, body, err
}

// A late answer is asked for at another copy, and a node that has become slow costs its readers a few late answers, not one for each read.
func TestReadsLeaveASlowNode(t *testing.T) {
	nodes := startCluster(t, 3, func(c *config.Config) { c.Network.LocalReads = false })
	slow, once, reg := new(atomic.Bool), new(atomic.Bool), prometheus.NewRegistry()
	fsys, err := client.Dial(t.Context(), client.Config{
		Servers: []string{nodes[0].cfg.Network.BindAddr}, Cred: &client.Cred{}, Umask: new(client.Mode), Log: logger(t), Registerer: reg,
		Transport: sluggish{tcp.New(tcp.Config{}), nodes[2].cfg.Network.BindAddr, slow, once}, // not the one that founded the cluster and leads it
	})
	must(t, err)
	t.Cleanup(func() { must(t, fsys.Close()) })
	const chunks = 100
	want := bytes.Repeat([]byte("0123456789abcdef"), chunks*chunkBytes/16)
	must(t, fsys.WriteFile("file", want, 0o644))
	f, err := fsys.Open("file")
	must(t, err)
	defer f.Close()
	read := func() (late int) {
		t.Helper()
		p := make([]byte, chunkBytes)
		for i := range chunks {
			start := time.Now()
			if _, err := f.ReadAt(p, int64(i)*chunkBytes); err != nil || !bytes.Equal(p, want[i*chunkBytes:][:chunkBytes]) {
				t.Fatalf("chunk %d: %v", i, err)
			}
			if time.Since(start) >= lateness {
				late++
			}
		}
		return late
	}
	read()
	once.Store(true)
	read()
	if hedged(t, reg) == 0 {
		t.Error("a late read was not sent to another copy")
	}
	slow.Store(true)
	// A third of the chunks begin their chain there.
	if late := read(); late > chunks/6 {
		t.Errorf("%d of %d reads were late with one slow node", late, chunks)
	}
}

func hedged(t *testing.T, reg *prometheus.Registry) float64 {
	t.Helper()
	metrics, err := reg.Gather()
	must(t, err)
	for _, m := range metrics {
		if m.GetName() == "benchfs_client_hedged_reads_total" {
			return m.GetMetric()[0].GetCounter().GetValue()
		}
	}
	return 0
}
