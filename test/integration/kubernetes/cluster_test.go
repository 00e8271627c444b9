package kubernetes

import (
	"crypto/tls"
	"encoding/json"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/pytorch"
	"github.com/benchfs/benchfs/test/support/tier"
)

const (
	sourceRoot = "../../../"
	podsPath   = "/api/v1/namespaces/default/pods"
)

func TestMain(m *testing.M) {
	tier.SkipUnlessRequested()
	m.Run()
}

// cluster is a running Kubernetes. Its processes end with the test's PID namespace.
type cluster struct {
	*testing.T
	api *http.Client
}

func startCluster(t *testing.T) (cluster, *pytorch.Example) {
	if os.Getenv("BENCHFS_TEST_NODE") == "" {
		t.Skip("needs root, version 1 of cgroups, and 'make test-long WHAT=kubernetes'")
	}
	selfSigned := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	c := cluster{t, &http.Client{Transport: selfSigned, Timeout: time.Minute}}
	shared := os.TempDir() + "/shared"
	c.must(os.Mkdir(shared, 0o755))
	example := pytorch.Install(t, shared)
	c.run("testdata/start", sourceRoot+os.Getenv("BENCHFS_TEST_IMAGE"), filepath.Dir(filepath.Dir(example.Python)))
	c.serveDNS()
	c.serveFUSEDevice()
	return c, example
}

func (c cluster) must(err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

func (c cluster) run(program string, args ...string) string {
	c.Helper()
	out, err := exec.Command(program, args...).CombinedOutput()
	if err != nil {
		c.Fatalf("%s %q: %v\n%s", program, args, err, out)
	}
	return string(out)
}

// request calls the API server, and returns "" after any failure. Polling with kubectl would take a core.
func (c cluster) request(method, path, body string) string {
	req, err := http.NewRequest(method, "https://127.0.0.1:6443"+path, strings.NewReader(body))
	if err != nil {
		return ""
	}
	req.Header.Set("Authorization", "Bearer test")
	req.Header.Set("Content-Type", "application/json")
	response, err := c.api.Do(req)
	if err != nil {
		return ""
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode >= http.StatusMultipleChoices {
		return ""
	}
	return string(text)
}

// decode leaves v empty after a failure. Its callers poll.
func (c cluster) decode(path string, v any) {
	_ = json.Unmarshal([]byte(c.request(http.MethodGet, path, "")), v)
}

func (c cluster) readLog(pod string) string {
	return c.request(http.MethodGet, podsPath+"/"+pod+"/log", "")
}

// await polls until done returns true. After the timeout, it prints the state of all pods and fails the test.
func (c cluster) await(what string, timeout time.Duration, done func() bool) {
	c.Helper()
	for end := time.Now().Add(timeout); !done(); time.Sleep(500 * time.Millisecond) {
		if time.Now().After(end) {
			c.Fatalf("timed out waiting for %s\n%s", what, c.describePods())
		}
	}
}

func (c cluster) describePods() string {
	return c.run("sh", "-ec", `kubectl-test get pods,jobs; kubectl-test events | tail -n 10
		kubectl-test logs --selector job-name=train --prefix --timestamps --tail 30 || true`)
}
