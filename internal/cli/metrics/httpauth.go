package metrics

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/cli/app"
)

// httpAuth holds the credentials of an external client of metrics.web_addr. Secrets are read from
// files because command lines are visible to other users.
type httpAuth struct{ tokenFile, user, passwordFile, caFile string }

func (l *httpAuth) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&l.tokenFile, "token-file", "", "read the bearer token for --http from `FILE`")
	f.StringVar(&l.user, "user", "", "user `NAME` for basic authentication with --http")
	f.StringVar(&l.passwordFile, "password-file", "", "read the password for --user from `FILE`")
	f.StringVar(&l.caFile, "ca-file", "", "verify the --http server with the CA certificate in `FILE`")
	cmd.MarkFlagsRequiredTogether("user", "password-file")
	cmd.MarkFlagsMutuallyExclusive("token-file", "user")
}

// newClient returns an HTTP client and the base URL for addr. If no authentication flag is set, the
// client uses the cluster credentials.
func (l httpAuth) newClient(a *app.App, addr string, timeout time.Duration) (c *http.Client, base string, err error) {
	if l == (httpAuth{}) {
		t, err := auth.Open(findHTTPCredentials(a, addr))
		if err != nil {
			return nil, "", err
		}
		return HTTPClient(t, timeout), baseURL(t, addr), nil
	}

	// A token or password can be replayed by anyone who sees it, so it must not cross a network in the clear.
	base, err = secureURL(addr)
	if err != nil {
		return nil, "", err
	}
	t := authTransport{Transport: &http.Transport{}}
	t.header, err = l.header()
	if err != nil {
		return nil, "", err
	}

	// This CA replaces the system's. A file without certificates would otherwise show only as a puzzling handshake
	// failure.
	if l.caFile != "" {
		ca, err := os.ReadFile(l.caFile)
		if err != nil {
			return nil, "", err
		}
		t.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if !t.TLSClientConfig.RootCAs.AppendCertsFromPEM(ca) {
			return nil, "", fmt.Errorf("%s: no PEM certificate found", l.caFile)
		}
	}

	// The transport adds the secret to every request, so following a redirect would send it to whichever host that
	// names.
	noRedirect := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &http.Client{Timeout: timeout, Transport: t, CheckRedirect: noRedirect}, base, nil
}

// findHTTPCredentials returns the cluster credentials to present at addr, or to any node if it is empty. An
// address that the user names may belong to another program than the selected cluster.
func findHTTPCredentials(a *app.App, addr string) auth.Files {
	if addr == "" {
		return a.FindCredentials()
	}
	return auth.Find([]string{strings.TrimSuffix(strings.TrimPrefix(addr, "https://"), "/")})
}

// secureURL returns the URL for addr, defaulting to HTTPS. Plain HTTP is allowed only on loopback.
func secureURL(addr string) (string, error) {
	if addr == "" {
		return "", app.Usagef("--token-file, --user and --ca-file require --http")
	} else if !strings.Contains(addr, "://") {
		addr = "https://" + addr
	}
	u, err := url.Parse(addr)
	if err != nil {
		return "", app.AsUsage(err)
	}
	if host := u.Hostname(); u.Scheme != "https" && host != "localhost" && !net.ParseIP(host).IsLoopback() {
		return "", app.Usagef("sending a token or password to a remote host requires https")
	}
	return strings.TrimRight(addr, "/"), nil
}

// header returns the Authorization header value, or "" if there is none.
func (l httpAuth) header() (string, error) {
	switch {
	case l.tokenFile != "":
		token, err := readSecret(l.tokenFile)
		return "Bearer " + token, err
	case l.user != "":
		password, err := readSecret(l.passwordFile)
		return "Basic " + base64.StdEncoding.EncodeToString([]byte(l.user+":"+password)), err
	}
	return "", nil
}

func readSecret(file string) (string, error) {
	b, err := os.ReadFile(file)
	if err != nil {
		return "", err
	}
	secret := strings.TrimRight(string(b), "\r\n")
	if secret == "" || strings.ContainsFunc(secret, unicode.IsControl) {
		return "", fmt.Errorf("%s: secret must be a single non-empty line", file)
	}
	return secret, nil
}

// authTransport adds an Authorization header to every request.
type authTransport struct {
	*http.Transport
	header string
}

// RoundTrip implements http.RoundTripper.
func (a authTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if a.header != "" {
		r = r.Clone(r.Context())
		r.Header.Set("Authorization", a.header)
	}
	return a.Transport.RoundTrip(r)
}

// HTTPClient returns a client with a new transport that authenticates to nodes with t. Like all traffic to a
// cluster, it ignores proxy variables, which sites set for access to the internet.
func HTTPClient(t *auth.Credentials, timeout time.Duration) *http.Client {
	tr := &http.Transport{TLSClientConfig: t.TLSConfig(), IdleConnTimeout: timeout}
	return &http.Client{Timeout: timeout, Transport: tr}
}
