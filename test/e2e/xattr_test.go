package e2e

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
)

func TestStagingXattrsAreLimited(t *testing.T) {
	t.Parallel()
	f := Up(t, 1).Client()
	mustSucceed(t, f.WriteFile("/file", nil, 0o644))
	mustSucceed(t, f.Mkdir("/dir", 0o755))
	value := make([]byte, 64<<10)
	for _, name := range []string{"/file", "/dir"} {
		var err error
		for stored := 0; err == nil && stored <= 1<<20; stored += len(value) {
			err = f.Setxattr(name, fmt.Sprint("user.benchfs.staged.", stored), value, 0)
		}
		if !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("over 1 MiB of attributes on %s: %v", name, err)
		}
	}
}
