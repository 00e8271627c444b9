package auth

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"
)

// ErrRevoked rejects a certificate on the list of [Credentials.SetRevoked].
var ErrRevoked = errors.New("the certificate has been revoked")

// revocations holds the revoked certificates, and the connections to close if there are more.
type revocations struct {
	mu       sync.Mutex
	serials  map[string]bool
	watchers map[*time.Timer]string // serial number by the timer that closes the connection
}

func (r *revocations) check(c *x509.Certificate) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.serials[formatSerial(c)] {
		return ErrRevoked
	}
	return nil
}

// SetRevoked replaces the serial numbers of the revoked certificates.
func (t *Credentials) SetRevoked(serials []string) {
	r := &t.revoked
	r.mu.Lock()
	defer r.mu.Unlock()
	r.serials = map[string]bool{}
	for _, s := range serials {
		r.serials[s] = true
	}
	for timer, serial := range r.watchers {
		if r.serials[serial] {
			// Revocation is an early expiry. The timer disconnects on its own goroutine, which matters because
			// closing a connection may call its stop function, and that takes mu.
			timer.Reset(0)
			delete(r.watchers, timer)
		}
	}
}

// Revoked returns the sorted serial numbers of the revoked certificates. t may be nil.
func (t *Credentials) Revoked() []string {
	if t == nil {
		return nil
	}
	t.revoked.mu.Lock()
	defer t.revoked.mu.Unlock()
	return slices.Sorted(maps.Keys(t.revoked.serials))
}

// Watch calls disconnect in a new goroutine when the certificate of a connection's peer expires or is
// revoked, unless stop has been called by then.
func (t *Credentials) Watch(s tls.ConnectionState, disconnect func()) (stop func()) {
	r := &t.revoked
	c := s.PeerCertificates[0]
	r.mu.Lock()
	defer r.mu.Unlock()
	serial := formatSerial(c)
	left := time.Until(c.NotAfter)

	// The certificate may have been revoked since the handshake checked it. Checking again under the same lock as
	// the registration means that either we see that, or SetRevoked sees our timer.
	if r.serials[serial] {
		left = 0
	}
	timer := time.AfterFunc(left, disconnect)
	if r.watchers == nil {
		r.watchers = map[*time.Timer]string{}
	}
	r.watchers[timer] = serial
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		timer.Stop()
		delete(r.watchers, timer)
	}
}
