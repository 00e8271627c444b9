package control

import (
	"io"
	"net"
	"net/http"
	"testing"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestAgentRequestsSurviveKeyRenewal(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("needs the failpoints build tag")
	}
	secret := t.TempDir() + "/secret"
	treetest.Must(t, auth.CreateSecret(secret), failpoint.Set("tls.key.records", "count(40)"))
	defer failpoint.Set("tls.key.records", "")
	credentials, err := auth.Open(auth.Files{Secret: secret})
	treetest.Must(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	treetest.Must(t, err)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, r.RemoteAddr)
	})}
	defer server.Close()
	go func() { _ = ServeTLS(server, l, credentials) }()

	coordinator := &http.Client{Transport: &http.Transport{TLSClientConfig: credentials.TLSConfig()}}
	sources := map[string]bool{}
	for range 200 {
		resp, err := coordinator.Post("https://"+l.Addr().String(), "", nil)
		treetest.Must(t, err)
		source, err := io.ReadAll(resp.Body)
		treetest.Must(t, err, resp.Body.Close())
		sources[string(source)] = true
	}
	if len(sources) < 5 || len(sources) > 100 {
		t.Errorf("200 requests took %d connections", len(sources))
	}
}
