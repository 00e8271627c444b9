package access

import (
	"cmp"
	"context"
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

// Guard passes authorized requests to next. It responds with 401 to invalid credentials, 403 to an
// insufficient role and 503 above the rate limit.
func (a *Access) Guard(next http.Handler) http.Handler {
	if a == nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// One snapshot serves the whole request, so that a reload cannot pair a name with another file's roles.
		current := a.currentPolicy()

		// The configured headers are set first, so that refusals have them too.
		for name, value := range current.HTTPConfig.Header {
			w.Header().Set(name, value)
		}

		// The rate limit precedes authentication, so that it also limits guessing and the cost of bcrypt. The
		// status is not 429, after which Prometheus would drop its samples.
		if current.limit != nil && !current.limit.Allow() {
			w.Header().Set("Retry-After", "1")
			http.Error(w, "too many requests", http.StatusServiceUnavailable)
			return
		}

		name, ok := a.authenticate(current, r)
		if !ok {
			w.Header().Set("WWW-Authenticate", `Basic realm="BenchFS metrics"`)
			http.Error(w,
				"authentication required: provide a valid user name and password, or a token", http.StatusUnauthorized)
			return
		}

		// Roles are not ordered: the credentials of an agent that pushes must not allow reading.
		if has, needs := current.role(name), requiredRole(r.Method, r.URL.Path); has != needs && has != Admin {
			text := fmt.Sprintf("%q has the role %s, but the request requires %s; see roles in %s",
				name, has, needs, filepath.Base(a.path))
			http.Error(w, text, http.StatusForbidden)
			return
		}

		// The list of slow requests shows who has accessed which file. The role Read gets it with that left out.
		if current.role(name) == Admin {
			r = AllowNames(r)
		}

		// The name is passed on for the audit log.
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), nameKey{}, name)))
	})
}

type nameKey struct{}

// ClientName returns the name under which [Access.Guard] has admitted r, or "".
func ClientName(r *http.Request) string {
	name, _ := r.Context().Value(nameKey{}).(string)
	return name
}

func (r *policy) role(name string) Role { return cmp.Or(r.Roles[name], Read) }

// requiredRole returns the role needed for an HTTP path or gRPC method.
func requiredRole(method, path string) Role {
	switch {
	case strings.HasPrefix(path, "/api/v1/admin/"), path == "/status/control" && method != http.MethodGet:
		return Admin
	case path == "/api/v1/write", path == metricspb.Metrics_Write_FullMethodName,
		strings.HasPrefix(path, "/api/v1/import/"), strings.HasPrefix(path, "/api/v1/otlp/"):
		return Write
	}
	return Read
}

// authenticate returns the client's name and whether its credentials are valid. A verified
// certificate suffices if one of its names has a role, or if no users or tokens are configured.
func (a *Access) authenticate(current *policy, r *http.Request) (name string, ok bool) {
	if token, ok := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer "); ok {
		return current.checkToken(token)
	}
	if name, password, ok := r.BasicAuth(); ok {
		return name, a.checkPassword(current, name, password)
	}

	// The handshake may have happened under an earlier policy that required no certificate, so an established
	// connection does not prove that one was verified.
	if r.TLS == nil || len(r.TLS.VerifiedChains) == 0 {
		return "", false
	}
	for _, name := range certificateNames(r.TLS.PeerCertificates[0]) {
		if _, ok := current.Roles[name]; ok {
			return name, true
		}
	}
	return "", len(current.Users)+len(current.Tokens) == 0
}

func (r *policy) checkToken(token string) (name string, ok bool) {
	sum := sha256.Sum256([]byte(token))
	for name, want := range r.Tokens {
		if b, err := hex.DecodeString(want); err == nil && subtle.ConstantTimeCompare(b, sum[:]) == 1 {
			return name, true
		}
	}
	return "", false
}

// checkPassword verifies a password. Unknown users take equally long, so timing does not reveal
// which names exist.
func (a *Access) checkPassword(current *policy, name, password string) bool {
	// Basic authentication repeats the password with every request, so successes are cached. The cache belongs to
	// the policy, and so ends when a password changes.
	digest := sha256.Sum256([]byte(name + "\x00" + password))
	if _, ok := current.verified.Load(digest); ok {
		return true
	}

	// For an unknown name, spend the same time on another user's hash. The request fails below even if that
	// matches.
	hash, ok := current.Users[name]
	if !ok && len(current.Users) > 0 {
		hash = current.Users[slices.Sorted(maps.Keys(current.Users))[0]]
	}
	a.bcryptMu.Lock()
	defer a.bcryptMu.Unlock()
	if bcrypt.CompareHashAndPassword([]byte(hash), []byte(password)) != nil || !ok {
		return false
	}
	current.verified.Store(digest, true)
	return true
}

type namesKey struct{}

// AllowNames returns a copy of r whose client may see who accesses which file.
func AllowNames(r *http.Request) *http.Request {
	return r.WithContext(context.WithValue(r.Context(), namesKey{}, true))
}

// MaySeeNames reports whether r has passed through [AllowNames].
func MaySeeNames(r *http.Request) bool { return r.Context().Value(namesKey{}) != nil }
