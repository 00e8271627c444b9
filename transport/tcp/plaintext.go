package tcp

import (
	"crypto/sha256"
	"io"
	"net"
	"sync"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// Encryption selects the connections that keep using TLS after it has authenticated them. One continues
// in plaintext only if both sides permit that.
type Encryption string

// Encryption policies. The zero value is like EncryptAlways.
const (
	EncryptAlways Encryption = "always"
	EncryptRemote Encryption = "remote" // unless both ends are on this host
	EncryptNever  Encryption = "never"
)

func (e Encryption) permitsPlaintext(c net.Conn) bool {
	_, secure := c.(*tlsConn)
	return secure && (e == EncryptNever || e == EncryptRemote && isLocal(c))
}

// isLocal reports whether both ends of c are on this host.
func isLocal(c net.Conn) bool {
	local, ok1 := c.LocalAddr().(*net.TCPAddr)
	remote, ok2 := c.RemoteAddr().(*net.TCPAddr)
	return ok1 && ok2 && (remote.IP.IsLoopback() || remote.IP.Equal(local.IP))
}

// pathDigest identifies a TCP connection. The two sides compare theirs under TLS, and keep using it if
// they differ. Otherwise any user could listen on the port of a stopped node, relay the handshake to a
// running one, and then take over the authenticated connection. Tunnels and NAT stay encrypted too.
type pathDigest [sha256.Size]byte

var bootID = sync.OnceValue(func() string {
	id, _ := vfs.BootID() // without it, only the addresses are compared
	return id
})

func digestPath(client, server net.Addr) pathDigest {
	path := client.String() + " " + server.String()
	if a, ok := server.(*net.TCPAddr); ok && a.IP.IsLoopback() {
		path += " " + bootID() // every host has these addresses
	}
	return sha256.Sum256([]byte(path))
}

// stopTLS continues in plaintext. The server first waits for a byte from the client, whose TLS layer
// would otherwise read ahead into the plaintext.
func (c *trackedConn) stopTLS(isClient bool) (err error) {
	c.Conn = c.Conn.(*tlsConn).socket()
	var ready [1]byte
	if isClient {
		_, err = c.Write(ready[:])
	} else {
		_, err = io.ReadFull(c, ready[:])
	}
	return err
}
