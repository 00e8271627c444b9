package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"net"
	"strings"
	"testing"
	"time"
)

// A node disconnects peers that send garbage or nothing to its RPC port, and keeps serving others.
func TestGarbageOnRPCPort(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	f := c.Client()
	pid := c.PID(0)
	noise := make([]byte, 1<<20)
	_, _ = rand.Read(noise) // never fails
	for name, sent := range map[string][]byte{
		"random bytes":    noise,
		"zeros":           make([]byte, 1<<20),
		"all ones":        bytes.Repeat([]byte{0xff}, 1<<20),
		"an HTTP request": []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n"),
		"nothing":         nil,
	} {
		t.Run(name, func(t *testing.T) {
			conn, err := net.Dial("tcp", c.Servers[0])
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			_, _ = conn.Write(sent) // the node may disconnect first
			if err := conn.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
				t.Fatal(err)
			}
			if _, err := io.Copy(io.Discard, conn); err != nil && strings.Contains(err.Error(), "i/o timeout") {
				t.Errorf("the connection is still open: %v", err)
			}
		})
	}
	t.Run("random frames", func(t *testing.T) {
		for n := range 200 {
			conn, err := c.Transport().Dial(context.Background(), c.Servers[0])
			if err != nil {
				t.Fatal(err)
			}
			_ = conn.Send(noise[n*100:n*100+n], noise[:n]) // the node may disconnect first
			_ = conn.Close()
		}
	})
	if err := f.WriteFile("/after", []byte("served"), 0o644); err != nil || c.PID(0) != pid {
		t.Errorf("the node stopped serving: %v, pid %d was %d", err, c.PID(0), pid)
	}
}
