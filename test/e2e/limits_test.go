package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// clientAs connects to the cluster with the given UID and GID.
func (c *Cluster) clientAs(uid uint32) *client.FS {
	c.t.Helper()
	f, err := client.Dial(c.t.Context(),
		client.Config{Servers: c.Servers, Cred: &posix.Cred{UID: uid, GID: uid}, Timeout: 20 * time.Second})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = f.Close() })
	return f
}

// TestQuota sets a quota of four files and 1 MiB at run time. The user reaches both limits and can
// continue after freeing space.
func TestQuota(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	root, user, other := c.Client(), c.clientAs(4711), c.clientAs(4712)
	if err := errors.Join(root.Mkdir("/q", 0o777), root.Chmod("/q", 0o777)); err != nil {
		t.Fatal(err)
	}
	c.Run("quota", "set", "--user", "4711", "--files", "4", "--bytes", "1M")
	for i := range 4 {
		mustSucceed(t, user.WriteFile(fmt.Sprint("/q/", i), []byte("x"), 0o644))
	}
	if err := user.WriteFile("/q/4", nil, 0o644); !errors.Is(err, syscall.EDQUOT) {
		t.Errorf("create over quota: %v, want EDQUOT", err)
	}
	if err := errors.Join(other.WriteFile("/q/other", []byte("x"), 0o644),
		root.WriteFile("/q/root", []byte("x"), 0o644)); err != nil {
		t.Errorf("users without a quota: %v", err)
	}
	if all := listQuotas(t, c); len(all) != 1 || all[0].UID != 4711 ||
		all[0].Limit != (admin.Usage{Files: 4, Bytes: 1 << 20}) || all[0].Used.Files != 4 {
		t.Errorf("quota list = %+v", all)
	}
	if err := user.Mkdir("/q/dir", 0o755); !errors.Is(err, syscall.EDQUOT) {
		t.Errorf("mkdir over quota: %v, want EDQUOT", err)
	}
	if err := user.WriteFile("/q/0", []byte("again"), 0o644); err != nil {
		t.Errorf("overwrite existing file: %v", err)
	}
	mustSucceed(t, user.Remove("/q/3"))
	// The quota also limits a file that stays open. Deleted files count until garbage collection.
	var file *client.File
	var err error
	for end := time.Now().Add(time.Minute); file == nil; time.Sleep(50 * time.Millisecond) {
		file, err = user.Create("/q/large")
		if err != nil && time.Now().After(end) {
			t.Fatalf("create after deleting files: %v", err)
		}
	}
	defer file.Close()
	written := 0
	for end := time.Now().Add(time.Minute); err == nil; time.Sleep(20 * time.Millisecond) {
		n := 0
		n, err = file.Write(make([]byte, 64<<10))
		written += n
		if time.Now().After(end) {
			t.Fatalf("wrote %d bytes without reaching the 1 MiB quota", written)
		}
	}
	if !errors.Is(err, syscall.EDQUOT) || written < 1<<20-10 {
		t.Errorf("%d bytes written, then %v", written, err)
	}
	if _, err := file.WriteAt([]byte("within"), 0); err != nil {
		t.Errorf("overwrite in place: %v", err)
	}
	if err := user.Truncate("/q/0", 10<<20); !errors.Is(err, syscall.EDQUOT) {
		t.Errorf("truncate over quota: %v, want EDQUOT", err)
	}
	if err := file.Truncate(0); err != nil {
		t.Fatal(err)
	}
	for end := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		if _, err = file.WriteAt([]byte("within quota again"), 0); err == nil {
			break
		} else if time.Now().After(end) {
			t.Fatalf("write after truncating to 0: %v", err)
		}
	}
}

// Directory quotas on files and bytes apply through any path or operation, and moving entries out
// releases quota.
func TestDirectoryQuota(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	f := c.Client()
	if err := errors.Join(f.MkdirAll("/few/a/b/c", 0o755), f.Symlink("/few/a/b", "/link"),
		f.Mkdir("/small", 0o755)); err != nil {
		t.Fatal(err)
	}
	c.Run("quota", "set", "--files", "3", "/few")
	c.Run("quota", "set", "--bytes", "1M", "/small")
	for _, name := range []string{"/few/x", "/link/c/x"} {
		if err := f.WriteFile(name, nil, 0o644); !errors.Is(err, syscall.EDQUOT) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := errors.Join(f.WriteFile("/elsewhere", nil, 0o644), f.Rename("/few/a/b", "/b")); err != nil {
		t.Fatal(err)
	}
	mustSucceed(t, f.Mkdir("/few/x", 0o755))

	file, err := f.Create("/small/grows")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if err := f.Truncate("/elsewhere", 2<<20); err != nil {
		t.Fatal(err)
	}
	for op, err := range map[string]error{
		"ftruncate": file.Truncate(2 << 20),
		"rename":    f.Rename("/elsewhere", "/small/x"),
		"link":      f.Link("/elsewhere", "/small/y"),
	} {
		if !errors.Is(err, syscall.EDQUOT) {
			t.Errorf("%s over quota: %v, want EDQUOT", op, err)
		}
	}
	if _, err := file.WriteAt([]byte("x"), posix.FileSizeMax-1); !errors.Is(err, syscall.EDQUOT) {
		t.Fatalf("write that could overflow the usage: %v, want EDQUOT", err)
	}
	written := 0
	waitFor(t, "the quota to be exhausted", func() bool {
		var n int
		n, err = file.Write(make([]byte, 32<<10))
		written += n
		return err != nil
	})
	if !errors.Is(err, syscall.EDQUOT) || written < 1<<20 {
		t.Errorf("%d bytes written, then %v", written, err)
	}
	late, err := c.Client().OpenFile("/small/grows", os.O_WRONLY|os.O_APPEND, 0)
	mustSucceed(t, err)
	defer late.Close()
	if _, err := late.Write([]byte("x")); !errors.Is(err, syscall.EDQUOT) {
		t.Errorf("first append of a new client: %v, want EDQUOT", err)
	}
}

// Job and client quotas count bytes written, including overwrites, across nodes. Resetting the zone
// allows writes again.
func TestWriteQuota(t *testing.T) {
	t.Parallel()
	for subject, zone := range map[string]string{"job nightly": "job@nightly", "client 127.0.0.1": "writer@127.0.0.1"} {
		t.Run(strings.Fields(subject)[0], func(t *testing.T) {
			c := Up(t, 2, "BENCHFS_STORAGE_REPLICAS=1", "BENCHFS_CLUSTER_LIMIT="+subject+" bytes=64K")
			f, err := client.Dial(t.Context(), client.Config{Servers: c.Servers, Job: "nightly"})
			if err != nil {
				t.Fatal(err)
			}
			defer f.Close()
			file, err := f.Create("/file")
			if err != nil {
				t.Fatal(err)
			}
			defer file.Close()
			written := 0
			write := func() bool {
				n, err := file.WriteAt(make([]byte, 4096), 0)
				written += n
				if err != nil && !errors.Is(err, syscall.EDQUOT) {
					t.Fatal(err)
				}
				return err == nil
			}
			waitFor(t, "the quota to be exhausted", func() bool { return !write() })
			if _, err := f.ReadFile("/file"); err != nil || written < 64<<10 {
				t.Errorf("wrote %d bytes, want at least 64 KiB; read: %v", written, err)
			}
			waitFor(t, "usage to equal the bytes written", func() bool {
				counted := 0
				for i := range c.HTTP { // the leader may have changed
					var limits []struct {
						Bytes int `json:"bytes_written"`
					}
					output, _ := c.Get(i, "/status/limits")
					if err := json.Unmarshal([]byte(output), &limits); err != nil || len(limits) != 1 {
						t.Fatalf("%v: %s", err, output)
					}
					counted += limits[0].Bytes
				}
				return counted == written
			})
			for _, addr := range c.HTTP {
				resp, err := http.Post("http://"+addr+"/status/control?cmd=reset&group=filter&zone="+zone, "", nil)
				if err != nil || resp.Body.Close() != nil {
					t.Fatal(err)
				}
			}
			waitFor(t, "a write to succeed after the reset", write)
		})
	}
}

// A reloaded limit slows a client down. chaos.TestRateLimitsAreShared checks the rates.
func TestRateLimit(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	root := c.Client()
	mustSucceed(t, root.Mkdir("/r", 0o777), root.Chmod("/r", 0o777))
	c.reloadConfig("limit = []", `limit = ["user 4711 bytes/s=256K"]`)
	file, err := c.clientAs(4711).Create("/r/file")
	mustSucceed(t, err)
	waitFor(t, "512 KiB to take more than a second", func() bool {
		time.Sleep(100 * time.Millisecond)
		start := time.Now()
		for range 8 {
			_, err := file.WriteAt(make([]byte, 64<<10), 0)
			mustSucceed(t, err)
		}
		return time.Since(start) > time.Second
	})
}
