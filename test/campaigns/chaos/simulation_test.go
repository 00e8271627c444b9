package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

// TestSimulation checks the invariants of [TestChaos] under simulated power, network, disk and
// clock faults.
func TestSimulation(t *testing.T) {
	s := specFromEnv(t, 2*time.Minute, "SIMULATE_MINUTES", time.Minute)
	s.Replicas = 1 + int(s.Seed%3)
	t.Logf("CHAOS_SEED=%d, %d replicas", s.Seed, s.Replicas)
	Simulate(t, s)
}

// Synced data remains durable after rebalancing moves it to another target.
func TestMovedDataSurvivesPowerCut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, defaultNodes, 1, chunkBytes, simulate.OnPebble)
		defer c.Down()
		f := c.Client()
		defer f.Close()
		want := bytes.Repeat([]byte("synced"), 1000)
		const files = 200
		for i := range files {
			if err := f.WriteFile(fmt.Sprint("/", i), want, 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if err := f.Sync(); err != nil {
			t.Fatal(err)
		}
		if err := admin.New(f).Decommission(t.Context(), admin.Member{Node: "node0"}, false); err != nil {
			t.Fatal(err)
		}
		for moving := true; moving; time.Sleep(time.Millisecond) {
			s, err := admin.New(f).Status(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			moving = s.Groups.Moving > 0
		}
		for _, n := range c.Nodes {
			n.CutPower(0)
		}
		for _, n := range c.Nodes {
			n.Start()
		}
		for i := range files {
			if got, err := f.ReadFile(fmt.Sprint("/", i)); err != nil || !bytes.Equal(got, want) {
				t.Fatalf("file %d: %d bytes, %v", i, len(got), err)
			}
		}
	})
}

// A truncation survives power loss and the return of a node that still has the old chunks.
func TestTruncateIsDurable(t *testing.T) {
	for _, tt := range []struct {
		replicas int
		offline  bool
	}{{1, false}, {2, false}, {2, true}} {
		synctest.Test(t, func(t *testing.T) {
			c := simulate.Up(t, defaultNodes, tt.replicas, chunkBytes)
			defer c.Down()
			time.Sleep(10 * time.Second) // wait until all nodes are voters
			f := c.Client()
			defer f.Close()
			old := bytes.Repeat([]byte("x"), 20*chunkBytes)
			if err := errors.Join(f.WriteFile("/f", old, 0o644), f.Sync()); err != nil {
				t.Fatal(err)
			}
			victims := c.Nodes
			if tt.offline {
				victims = victims[2:]
				victims[0].Stop()
			}
			file, err := f.OpenFile("/f", os.O_RDWR|os.O_TRUNC, 0)
			if err != nil {
				t.Fatal(err)
			}
			defer file.Close()
			for _, n := range victims {
				n.CutPower(0)
			}
			c.ImpairNetwork(0, 20*time.Millisecond) // slow down the resync
			for _, n := range victims {
				n.Start()
			}
			for end := time.Now().Add(10 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
				if info, err := file.Stat(); err != nil {
					t.Fatal(err)
				} else if info.Size() != 0 {
					t.Fatalf("%+v: size = %d, want 0", tt, info.Size())
				}
			}
			// The size is in Raft, so only a hole shows what the targets have kept.
			_, writeErr := file.WriteAt([]byte{0}, int64(len(old)))
			got, err := f.ReadFile("/f")
			if err := errors.Join(writeErr, err); err != nil || !bytes.Equal(got, make([]byte, len(old)+1)) {
				t.Errorf("%+v: the hole has %d truncated bytes, error %v", tt, bytes.Count(got, old[:1]), err)
			}
		})
	}
}

// While all three replicas move, a chain is longer than the RPC nesting limit. Writes must still
// succeed.
func TestLongChains(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, defaultNodes, 3, chunkBytes)
		defer c.Down()
		f, want := c.Client(), make([]byte, 64*chunkBytes)
		defer f.Close()
		if err := f.WriteFile("/f", want, 0o644); err != nil {
			t.Fatal(err)
		}
		c.ImpairNetwork(0, 100*time.Millisecond) // slow down the resync
		for range defaultNodes {
			c.AddNode()
		}
		file, err := f.OpenFile("/f", os.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer file.Close()
		for i := range 10 {
			want = bytes.Repeat([]byte{byte(i)}, len(want))
			if _, err := file.WriteAt(want, 0); err != nil {
				t.Fatal(err)
			}
		}
		if got, err := f.ReadFile("/f"); err != nil || !bytes.Equal(got, want) {
			t.Errorf("ReadFile returned wrong data (%d bytes): %v", len(got), err)
		}
	})
}

// The fence of a small file is deferred, so a power failure can undo the truncation of its chunk. The file may then
// have lost its new data, but must say so, and never has its old data.
func TestDeferredTruncationAtPowerLoss(t *testing.T) {
	old := bytes.Repeat([]byte("x"), chunkBytes)
	r := rand.New(rand.NewPCG(tier.Seed(t), 0))
	for range 6 {
		replicas := 1 + r.IntN(3)
		victims := 1 + r.IntN(defaultNodes)
		synctest.Test(t, func(t *testing.T) {
			c := simulate.Up(t, defaultNodes, replicas, chunkBytes)
			defer c.Down()
			time.Sleep(30 * time.Second) // until all nodes are voters, and the leader knows all open files
			f := c.Client()
			defer f.Close()
			const files = 12
			for i := range files {
				if err := f.WriteFile(fmt.Sprint("/", i), old, 0o644); err != nil {
					t.Fatal(err)
				}
			}
			if err := f.Sync(); err != nil {
				t.Fatal(err)
			}
			time.Sleep(3 * time.Second) // for the background flush

			// A third of the files stay empty, and half of all stay open.
			written := func(i int) []byte { return bytes.Repeat([]byte("n"), i%3*chunkBytes/4) }
			for i := range files {
				file, err := f.OpenFile(fmt.Sprint("/", i), os.O_RDWR|os.O_TRUNC, 0)
				if err == nil {
					_, err = file.Write(written(i))
				}
				if err != nil {
					t.Fatal(err)
				}
				defer file.Close()
				if i%2 == 0 {
					_ = file.Close() // cannot fail, since nothing is buffered
				}
			}
			for _, n := range c.Nodes[:victims] {
				n.CutPower(0)
			}
			for _, n := range c.Nodes[:victims] {
				n.Start()
			}
			time.Sleep(30 * time.Second)

			// The extension exposes whatever the chunk has past the end of the file.
			other := c.Client()
			defer other.Close()
			for i := range files {
				name := fmt.Sprint("/", i)
				if err := other.Truncate(name, chunkBytes); err != nil {
					t.Fatal(err)
				}
				want := append(written(i), make([]byte, chunkBytes-len(written(i)))...)
				got, err := other.ReadFile(name)
				isReportedLost := errors.Is(err, syscall.EIO) && len(written(i)) > 0 && victims >= replicas
				if !isReportedLost && (err != nil || !bytes.Equal(got, want)) {
					t.Errorf("%d replicas, %d nodes lost power: %s has %d old and %d new bytes, error %v",
						replicas, victims, name, bytes.Count(got, old[:1]), bytes.Count(got, []byte("n")), err)
				}
			}
		})
	}
}
