package rendezvous

import (
	"fmt"
	"os"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/test/support/treetest"
)

// A rendezvous file that another user could have planted or read is refused, and rank 0 replaces it.
func TestRendezvousFileMustBePrivate(t *testing.T) {
	elsewhere := &rendezvous{file: t.TempDir() + "/rendezvous"}
	other, err := elsewhere.writeFile("lo", 1)
	treetest.Must(t, err)
	for name, spoil := range map[string]func(file string) error{
		"readable": func(file string) error {
			treetest.Must(t, os.WriteFile(file, []byte(`{"Addrs": ["h:1"], "Secret": "known"}`), 0o600))
			return os.Chmod(file, 0o640)
		},
		"a symlink": func(file string) error { return os.Symlink(elsewhere.file, file) },
		"a FIFO":    func(file string) error { return syscall.Mkfifo(file, 0o600) },
		"empty":     func(file string) error { return os.WriteFile(file, []byte("{}"), 0o600) },
	} {
		r := &rendezvous{file: t.TempDir() + "/rendezvous"}
		treetest.Must(t, spoil(r.file))
		if contents, err := r.read(); err == nil {
			t.Errorf("%s: accepted %v", name, contents)
		}
		want, err := r.writeFile("lo", 2)
		treetest.Must(t, err)
		r.withdraw(other)
		if got, err := r.read(); err != nil || got.Secret != want.Secret || got.Secret == other.Secret {
			t.Errorf("%s: read %v, %v; want %v", name, got, err, want)
		}
	}
}

func TestNewRendezvousFileIsTriedInOrder(t *testing.T) {
	r := &rendezvous{file: t.TempDir() + "/rendezvous"}

	// The ports are invalid, so the error names the address and nothing is sent.
	for _, port := range []int{70001, 70002} {
		text := fmt.Appendf(nil, `{"Addrs": [":%d", ":80000"], "Secret": "s"}`, port)
		treetest.Must(t, os.WriteFile(r.file, text, 0o600))
		_, _, err := r.knock(t.Context(), instanceStatus{})
		treetest.WantError(t, err, fmt.Sprint(port))
	}
}
