// Package s3server runs a real S3 server backed by a temporary directory.
package s3server

import (
	"net"
	"os/exec"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// Bucket is the name of the bucket that Start creates.
const Bucket = "metrics"

const key, secret = "benchfs", "no-secret-at-all"

// serverCommand returns the command for an installed S3 server, or skips the test.
func serverCommand(t *testing.T, addr, key, secret string) *exec.Cmd {
	t.Helper()
	cmd := exec.Command("minio", "server", "--address", addr, "--certs-dir", t.TempDir(), t.TempDir())
	if cmd.Err != nil {
		t.Skip("needs minio")
	}
	cmd.Env = append(cmd.Environ(), "MINIO_ROOT_USER="+key, "MINIO_ROOT_PASSWORD="+secret, "MINIO_BROWSER=off",
		"MINIO_UPDATE=off")
	return cmd
}

// Start runs a server until the test ends and returns its URL and a client. It exports the
// credentials in the environment for this process and its children. The test is skipped if minio
// is not installed.
func Start(t *testing.T) (url string, client *minio.Client) {
	t.Helper()
	ExportKeys(t)
	return StartWithKeys(t, key, secret)
}

// ExportKeys puts the credentials of [Start] into the environment.
func ExportKeys(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", key)
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
}

// StartWithKeys is like [Start] with other credentials, which it does not export.
func StartWithKeys(t *testing.T, key, secret string) (url string, client *minio.Client) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	addr := l.Addr().String()
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	server := serverCommand(t, addr, key, secret)
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = server.Process.Kill() // may have exited already
		_ = server.Wait()         // reports the kill signal
	})
	client, err = minio.New(addr, &minio.Options{Creds: credentials.NewStaticV4(key, secret, "")})
	if err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		if err = client.MakeBucket(t.Context(), Bucket, minio.MakeBucketOptions{}); err == nil {
			return "http://" + addr, client
		} else if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
}
