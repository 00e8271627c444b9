package access

import (
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/crypto/bcrypt"

	"github.com/benchfs/benchfs/rpc/metricspb"
)

// Guard lets requests through to next from those who may make them. Others are told why not.
func (a *Access) Guard(next http.Handler) http.Handler {
	if a == nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		now := a.current()
		for name, value := range now.HTTPConfig.Header {
			w.Header().Set(name, value)
		}
		if now.limit != nil && !now.limit.Allow() {
			w.Header().Set("Retry-After", "1")
			http.Error(w, "too many requests", http.StatusServiceUnavailable) // a Prometheus would not repeat 429
			return
		}
		name, ok := a.identify(now, r)
		if !ok {
			w.Header().Set("WWW-Authenticate", `Basic realm="BenchFS metrics"`)
			http.Error(w, "a name with its password, or a token, is needed and has to be right", http.StatusUnauthorized)
			return
		}
		if has, needs := now.role(name), needed(r.Method, r.URL.Path); has != needs && has != Admin {
			http.Error(w, fmt.Sprintf("%q has the role %s, and this needs %s: see roles in %s", name, has, needs, filepath.Base(a.path)), http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func (r *rules) role(name string) Role {
	if role, ok := r.Roles[name]; ok {
		return role
	}
	return Read
}

// needed returns the role that a request needs. The methods of gRPC are paths too.
func needed(method, path string) Role {
	switch {
	case strings.HasPrefix(path, "/api/v1/admin/"), path == "/status/control" && method != http.MethodGet:
		return Admin
	case path == "/api/v1/write", path == metricspb.Metrics_Write_FullMethodName, strings.HasPrefix(path, "/api/v1/import/"), strings.HasPrefix(path, "/api/v1/otlp/"):
		return Write
	}
	return Read
}

// identify returns who makes a request, and whether he has proved it. A certificate suffices when a name in it has a role.
func (a *Access) identify(now *rules, r *http.Request) (name string, ok bool) {
	if token, ok := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer "); ok {
		return now.bearer(token)
	}
	if name, password, ok := r.BasicAuth(); ok {
		return name, a.knows(now, name, password)
	}
	if r.TLS == nil || len(r.TLS.VerifiedChains) == 0 { // also on a connection that is older than the rules
		return "", false
	}
	for _, name := range names(r.TLS.PeerCertificates[0]) {
		if _, ok := now.Roles[name]; ok {
			return name, true
		}
	}
	return "", len(now.Users)+len(now.Tokens) == 0
}

func (r *rules) bearer(token string) (name string, ok bool) {
	sum := sha256.Sum256([]byte(token))
	for name, want := range r.Tokens {
		if b, err := hex.DecodeString(want); err == nil && subtle.ConstantTimeCompare(b, sum[:]) == 1 {
			return name, true
		}
	}
	return "", false
}

// knows checks a password. It takes as long for a name that there is not.
func (a *Access) knows(now *rules, name, password string) bool {
	digest := sha256.Sum256([]byte(name + "\x00" + password))
	if _, ok := now.known.Load(digest); ok {
		return true
	}
	hash, ok := now.Users[name]
	if !ok && len(now.Users) > 0 {
		hash = now.Users[slices.Sorted(maps.Keys(now.Users))[0]]
	}
	a.checking.Lock()
	defer a.checking.Unlock()
	if bcrypt.CompareHashAndPassword([]byte(hash), []byte(password)) != nil || !ok {
		return false
	}
	now.known.Store(digest, true)
	return true
}
