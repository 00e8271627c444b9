package metadata

import (
	"errors"
	"testing"

	"github.com/benchfs/benchfs/internal/vfs/faultfs"
)

// TestEphemeral runs nodes that wait for no disk. What they have survives their processes and an orderly end, and after a loss of
// power they say so.
func TestEphemeral(t *testing.T) {
	boot := "first"
	c := newCluster(t, 1, func(cfg *Config) {
		small(cfg)
		cfg.Ephemeral, cfg.boot = true, func() (string, error) { return boot, nil }
	})
	n := c.nodes[0]
	synced := n.faults.Inject(faultfs.Fault{Op: faultfs.Sync, Name: ".log"})
	c.create("a")
	c.create("b")
	if synced() > 0 || n.Durability() != "ephemeral" {
		t.Errorf("%d changes have waited for the disk", synced())
	}
	n.faults.Heal()
	names := []string{"a", "b"}
	whole := func(when string) {
		t.Helper()
		if lost, err := c.leader().missing(Linearizable, names...); err != nil || len(lost) > 0 || n.Durability() != "ephemeral" {
			t.Errorf("after %s %v are missing, %v", when, lost, err)
		}
	}
	n.restart()
	whole("a restart")
	names = append(names, "c")
	c.create("c")
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	n.disk, boot = n.disk.Crash(0), "second"
	n.restart()
	whole("an orderly end and a loss of power")
	c.create("d")
	n.kill(2)
	boot = "third"
	cfg := n.cfg
	cfg.FS = n.disk
	if s, err := Open(deadline(t), cfg); !errors.Is(err, ErrDamaged) {
		t.Errorf("after a loss of power: %v, %v", s, err)
	}
}
