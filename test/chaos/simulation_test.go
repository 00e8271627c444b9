package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/test/simulate"
)

// What [TestChaos] holds for daemons holds for simulated machines too, which also lose power, connections and their sense of time.
func TestSimulation(t *testing.T) {
	s := campaign(t, 2*time.Minute, "SIMULATE_MINUTES", time.Minute)
	s.Replicas = 2 + int(s.Seed%2)
	t.Logf("CHAOS_SEED=%d, %d copies", s.Seed, s.Replicas)
	var f *Figures
	synctest.Test(t, func(t *testing.T) { f = Simulate(t, s) })
	if f != nil {
		note(t, f)
	}
}

// Data that was synced and has moved since survives a loss of power wherever it is now.
func TestMovedDataSurvivesPowerCut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, nodes, 1, chunkBytes)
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
		if err := admin.New(f).Drain(t.Context(), admin.Member{Node: "node0"}, false); err != nil {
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
			n.Cut(0)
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

// What was cut off a file stays so after a loss of power, and when a node comes back that still has it.
func TestTruncationLasts(t *testing.T) {
	for _, away := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := simulate.Up(t, nodes, 2, chunkBytes)
			defer c.Down()
			time.Sleep(10 * time.Second) // all have a vote
			f := c.Client()
			defer f.Close()
			if err := errors.Join(f.WriteFile("/f", make([]byte, 20*chunkBytes), 0o644), f.Sync()); err != nil {
				t.Fatal(err)
			}
			gone := c.Nodes
			if away {
				gone = gone[2:]
				gone[0].Stop()
			}
			file, err := f.OpenFile("/f", os.O_RDWR|os.O_TRUNC, 0)
			if err != nil {
				t.Fatal(err)
			}
			defer file.Close()
			for _, n := range gone {
				n.Cut(0)
			}
			c.Disturb(0, 20*time.Millisecond) // so that catching up takes a while
			for _, n := range gone {
				n.Start()
			}
			for end := time.Now().Add(10 * time.Second); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
				if info, err := file.Stat(); err != nil {
					t.Fatal(err)
				} else if info.Size() != 0 {
					t.Fatalf("a node away: %t; the file has %d bytes", away, info.Size())
				}
			}
		})
	}
}

// While all three copies move, a chain has more members than calls may be deep. Writes go on.
func TestLongChains(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, nodes, 3, chunkBytes)
		defer c.Down()
		f, want := c.Client(), make([]byte, 64*chunkBytes)
		defer f.Close()
		if err := f.WriteFile("/f", want, 0o644); err != nil {
			t.Fatal(err)
		}
		c.Disturb(0, 100*time.Millisecond) // so that catching up takes a while
		for range nodes {
			c.Grow()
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
			t.Errorf("%d bytes, or others: %v", len(got), err)
		}
	})
}
