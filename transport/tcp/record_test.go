package tcp

import (
	"bytes"
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"testing"
	"testing/iotest"
	"time"

	"github.com/benchfs/benchfs/transport"
)

// newSelfSigned returns a configuration for both sides. As a client, it asks for session tickets.
func newSelfSigned(t *testing.T) *tls.Config {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	server := &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}}
	return &tls.Config{
		InsecureSkipVerify: true, ClientSessionCache: tls.NewLRUClientSessionCache(1),
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return server, nil },
	}
}

func TestRecordsMatchCryptoTLS(t *testing.T) {
	t.Run("client", func(t *testing.T) { testEcho(t, nil, tls.Server) })
	t.Run("server", func(t *testing.T) { testEcho(t, newHandshakeGate(), tls.Client) })
}

// Only a CPU without AES instructions makes crypto/tls choose that suite.
func TestRecordsWithChaCha20(t *testing.T) {
	child := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^TestRecordsMatchCryptoTLS$")
	child.Env = append(os.Environ(), "GODEBUG=cpu.aes=off")
	if out, err := child.CombinedOutput(); err != nil || !bytes.Contains(out, []byte("CHACHA20")) {
		t.Errorf("on %s: %v\n%s", runtime.GOARCH, err, out)
	}
}

// testEcho has a peer from crypto/tls send a greeting right behind its handshake, and then return all data.
func testEcho(t *testing.T, gate handshakeGate, wrap func(net.Conn, *tls.Config) *tls.Conn) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	cfg, data := newSelfSigned(t), make([]byte, 3*recordBufferBytes)
	_, _ = rand.Read(data)
	go func() {
		if nc, err := l.Accept(); err == nil {
			defer nc.Close()
			peer := wrap(nc, cfg)
			_, _ = peer.Write(data[:5])
			_, _ = io.Copy(peer, peer)
		}
	}()
	nc, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	_ = nc.SetDeadline(time.Now().Add(time.Minute))
	c, err := handshakeTLS(t.Context(), nc, cfg, gate)
	if err != nil {
		t.Fatal(err)
	}
	t.Log(tls.CipherSuiteName(c.state.CipherSuite))
	for i, n := range []int{5, 1, maxContentBytes - 1, maxContentBytes, maxContentBytes + 1, len(data)} {
		if i > 0 {
			go c.writeParts(nil, data[:n/3], nil, data[n/3:n])
		}
		got := make([]byte, n)
		if _, err := io.ReadFull(c, got); err != nil || !bytes.Equal(got, data[:n]) {
			t.Fatalf("wrong echo of %d bytes: %v", n, err)
		}
	}
}

type replayConn struct {
	net.Conn
	from io.Reader
}

func (c replayConn) Read(p []byte) (int, error) { return c.from.Read(p) }

// newKeyedConn returns a connection with one fixed key for both directions.
func newKeyedConn(t *testing.T, from io.Reader) *tlsConn {
	const suite = tls.TLS_AES_256_GCM_SHA384
	c, secret := newTLSConn(replayConn{from: from}), make([]byte, 48)
	if err := cmp.Or(c.sealer.init(suite, secret), c.opener.init(suite, secret)); err != nil {
		t.Fatal(err)
	}
	return c
}

// sealRecords returns a record for each text, which includes its content type.
func sealRecords(t *testing.T, texts ...string) (records [][]byte) {
	key := &newKeyedConn(t, nil).sealer
	for _, text := range texts {
		header := append([]byte(recordPrefix), 0, byte(len(text)+tagBytes))
		records = append(records, key.Seal(bytes.Clone(header), key.nextNonce(), []byte(text), header))
	}
	return records
}

// Nothing from the first invalid record on reaches the reader, even if it tries again.
func TestInvalidRecords(t *testing.T) {
	const first, second = "first\x17\x00\x00", "second\x17"
	r := sealRecords(t, first, second, "third\x17")
	streams := map[string][][]byte{
		"replayed": {r[0], r[0], r[1]}, "reordered": {r[0], r[2], r[1]},
		"no tag":       {r[0], []byte(recordPrefix + "\x00\x00"), r[2]},
		"only padding": sealRecords(t, first, "\x00\x00", second),
		"key update":   sealRecords(t, first, "\x18\x00\x00\x01\x00\x16", second),
	}
	for bit := range 8 * len(r[1]) {
		changed := bytes.Clone(r[1])
		changed[bit/8] ^= 1 << (bit % 8)
		streams[fmt.Sprint("bit ", bit)] = [][]byte{r[0], changed, r[2], make([]byte, maxRecordBytes)}
	}
	for name, records := range streams {
		c := newKeyedConn(t, bytes.NewReader(slices.Concat(records...)))
		for _, want := range []string{"first", ""} {
			if got, err := io.ReadAll(c); string(got) != want || !errors.Is(err, transport.ErrProtocol) {
				t.Errorf("%s: read %q, %v, want %q and a protocol error", name, got, err, want)
			}
		}
	}
}

// Waking a reader sets a deadline, which can strike anywhere in a record.
func TestTimeoutWithinRecord(t *testing.T) {
	stream := slices.Concat(sealRecords(t, "one\x17", "two\x17")...)
	for cut := 1; cut < len(stream); cut++ {
		parts := io.MultiReader(bytes.NewReader(stream[:cut]), bytes.NewReader(stream[cut:]))
		c := iotest.OneByteReader(newKeyedConn(t, iotest.TimeoutReader(parts)))
		before, timeout := io.ReadAll(c)
		if after, err := io.ReadAll(c); timeout == nil || err != nil || string(before)+string(after) != "onetwo" {
			t.Errorf("cut at %d: %q, %v, then %q, %v", cut, before, timeout, after, err)
		}
	}
}
