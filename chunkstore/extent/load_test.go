package extent

import (
	"testing"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
)

func TestOpenIgnoresStrayFiles(t *testing.T) {
	cfg := Config{Dir: "/store", FS: memfs.New()}
	reopen := func() error {
		s, err := Open(cfg)
		if err != nil {
			return err
		}
		return s.Close()
	}
	if err := reopen(); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{journalName(1) + ".bak", checkpointName(1) + "~", dataName(3) + ".old"} {
		if err := vfs.WriteFile(cfg.FS, cfg.Dir+"/"+name, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := reopen(); err != nil {
			t.Errorf("with %s: %v", name, err)
		}
	}
}
