package localcluster

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"
)

func TestLockOutlastsAProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		probe, err := os.Open(dir)
		if err != nil || unix.Flock(int(probe.Fd()), unix.LOCK_SH) != nil {
			t.Fatal("cannot take a shared lock: ", err)
		}
		time.AfterFunc(time.Second, func() { _ = probe.Close() })
		lock, err := Lock(dir)
		if err != nil {
			t.Fatal(err)
		}
		defer lock.Close()
		start := time.Now()
		if _, err := Lock(dir); err == nil || IsUnlocked(dir) || time.Since(start) > 0 {
			t.Error("an owner must exclude others at once")
		}
	})
}
