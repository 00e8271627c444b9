package tcp

import (
	"bufio"
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"net"

	"golang.org/x/crypto/chacha20poly1305"
)

// As with kernel TLS, crypto/tls performs the handshake and then hands its traffic secrets to another record layer.
// See docs/decisions/0043-tls-records.md.

// handshakeTLS returns a TLS 1.3 connection over nc. A server passes its gate, and a client nil.
func handshakeTLS(ctx context.Context, nc net.Conn, cfg *tls.Config, gate handshakeGate) (*tlsConn, error) {
	c := newTLSConn(nc)
	secrets := keyLog{}
	var handshake *tls.Conn
	client := &c.sealer
	server := &c.opener
	under := &handshakeConn{Conn: nc, in: bufio.NewReader(nc)}
	if gate == nil {
		handshake = tls.Client(under, secrets.configure(cfg))
	} else {
		handshake, client, server = tls.Server(&gatedConn{under, gate}, secrets.configure(cfg)), server, client
		gate.enter()
		defer gate.leave()
	}
	if err := handshake.HandshakeContext(ctx); err != nil {
		return nil, err
	}
	if under.in.Buffered() > 0 {
		c.in.acquire()
		n, _ := under.in.Read(c.in.buf) // does no I/O
		c.in.unread = c.in.buf[:n]
	}
	c.state = handshake.ConnectionState()
	return c, cmp.Or(client.init(c.state.CipherSuite, secrets["CLIENT_TRAFFIC_SECRET_0"]),
		server.init(c.state.CipherSuite, secrets["SERVER_TRAFFIC_SECRET_0"]))
}

// keyLog collects the secrets of one handshake by label.
type keyLog map[string][]byte

// Write takes a line in the NSS key log format.
func (k keyLog) Write(line []byte) (int, error) {
	var label string
	var random, secret []byte
	_, err := fmt.Sscanf(string(line), "%s %x %x", &label, &random, &secret)
	k[label] = secret
	return len(line), err
}

// configure returns a copy of cfg, which may be nil, that logs to k. It must disable session tickets: they are the only
// records that a successful handshake sends under the traffic secrets, whose nonces would then be used twice.
func (k keyLog) configure(cfg *tls.Config) *tls.Config {
	if cfg == nil {
		return nil
	}
	cfg = cfg.Clone()
	cfg.KeyLogWriter = k
	cfg.SessionTicketsDisabled = true
	if get := cfg.GetConfigForClient; get != nil {
		cfg.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			chosen, err := get(hello)
			return k.configure(chosen), err
		}
	}
	return cfg
}

// handshakeConn ends each read at a record boundary, so that crypto/tls keeps nothing that follows the handshake.
type handshakeConn struct {
	net.Conn
	in   *bufio.Reader // small, since the peer is not authenticated
	left int           // bytes of the current record
}

func (c *handshakeConn) Read(p []byte) (int, error) {
	if c.left == 0 {
		header, err := c.in.Peek(recordHeaderBytes)
		if err != nil {
			return 0, err
		}
		c.left = recordBytes(header)
	}
	n, err := c.in.Read(p[:min(len(p), c.left)])
	c.left -= n
	return n, err
}

// trafficKey protects the records of one direction.
type trafficKey struct {
	cipher.AEAD
	iv, nonce [12]byte
	sequence  uint64
}

// init derives the key as in RFC 8446, section 7.3.
func (k *trafficKey) init(suite uint16, secret []byte) error {
	hash := sha256.New
	keyBytes := 32
	newAEAD := newAESGCM
	switch suite {
	case tls.TLS_AES_128_GCM_SHA256:
		keyBytes = 16
	case tls.TLS_AES_256_GCM_SHA384:
		hash = sha512.New384
	case tls.TLS_CHACHA20_POLY1305_SHA256:
		newAEAD = chacha20poly1305.New
	default:
		return fmt.Errorf("unsupported cipher suite %s", tls.CipherSuiteName(suite))
	}
	if len(secret) != hash().Size() {
		return errors.New("the TLS handshake has left no traffic secret")
	}
	expand := func(label string, n int) ([]byte, error) {
		return hkdf.Expand(hash, secret, string([]byte{0, byte(n), byte(len(label))})+label+"\x00", n)
	}
	key, keyErr := expand("tls13 key", keyBytes)
	iv, err := expand("tls13 iv", len(k.iv))
	if err = cmp.Or(keyErr, err); err == nil {
		copy(k.iv[:], iv)
		k.AEAD, err = newAEAD(key)
	}
	return err
}

func newAESGCM(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

// nextNonce follows RFC 8446, section 5.3. The result is valid until the next call.
func (k *trafficKey) nextNonce() []byte {
	k.nonce = k.iv
	binary.BigEndian.PutUint64(k.nonce[4:], binary.BigEndian.Uint64(k.iv[4:])^k.sequence)
	k.sequence++
	return k.nonce[:]
}
