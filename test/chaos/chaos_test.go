package chaos

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/e2e"
)

// Nothing that was acknowledged is lost, and nobody sees an old or torn state, whatever happens to the daemons. 'make chaos' runs
// it for longer and notes the figures.
func TestChaos(t *testing.T) {
	daemons(t, false)
}

// The same holds for five machines whose networks and disks fail, and which come and go. 'make machines' runs it for longer.
func TestKernelChaos(t *testing.T) {
	e2e.NeedKernelFaults(t)
	if e2e.ApartInTest(t) {
		daemons(t, true)
	}
}

func daemons(t *testing.T, apart bool) {
	s := campaign(t, 8*time.Second, "CHAOS_SECONDS", time.Second)
	s.Replicas, s.Apart = 1+int(s.Seed%3), apart
	if apart { // a single copy does not outlive its disk
		s.Replicas = 2 + int(s.Seed%2)
	}
	t.Logf("CHAOS_SEED=%d, %d copies", s.Seed, s.Replicas)
	var f *Figures
	t.Cleanup(func() { // when the nodes' logs were looked at too
		if f != nil {
			note(t, f)
		}
	})
	f = Run(t, s)
}

// campaign returns what the environment asks for: CHAOS_SEED, or a new one, CHAOS_ONLY, and faults for so many units as the variable says.
func campaign(t *testing.T, usual time.Duration, variable string, unit time.Duration) Spec {
	s := Spec{Seed: rand.Uint64N(1 << 32), Faults: usual, Only: os.Getenv("CHAOS_ONLY")}
	if text := os.Getenv("CHAOS_SEED"); text != "" {
		s.Seed = number(t, text)
	}
	if text := os.Getenv(variable); text != "" {
		s.Faults = time.Duration(number(t, text)) * unit
	}
	return s
}

// note prints the figures and adds them to the ledger, if there is one. A campaign that has failed proves nothing but a bug.
func note(t *testing.T, f *Figures) {
	t.Log(f)
	if dir := os.Getenv("CHAOS_LEDGER"); dir != "" && !t.Failed() {
		fmt.Println(f)
		if err := f.save(dir); err != nil {
			t.Error(err)
		}
	}
}

func number(t *testing.T, text string) uint64 {
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}
