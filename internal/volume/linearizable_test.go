package volume_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

const racedNames = 3

// namedFile is what a name leads to. It is zero if the name is absent.
type namedFile struct {
	ino  posix.Ino
	perm posix.Mode
}

// racedDir is the state of the sequential model.
type racedDir [racedNames]namedFile

// find returns the file with the given number, and its link count.
func (d racedDir) find(ino posix.Ino) (found namedFile, links uint32) {
	for _, f := range d {
		if f.ino == ino && ino != 0 {
			found = f
			links++
		}
	}
	return found, links
}

// nameCall is a call with its result.
type nameCall struct {
	kind     string
	name, to int
	file     namedFile
	links    uint32
	failed   bool
	local    bool // it needed no RPC; only for the log
}

// step reports whether c is possible in d, and returns the next state.
func (d racedDir) step(c nameCall) (bool, racedDir) {
	before := d
	exists := d[c.name].ino != 0
	file, links := d.find(c.file.ino)
	succeeds := true
	switch c.kind {
	case "lookup":
		return d[c.name] == c.file && links == c.links, d
	case "list":
		return d[c.name].ino == c.file.ino, d
	case "create":
		succeeds = !exists
		d[c.name] = c.file
	case "link":
		succeeds = !exists && links > 0
		d[c.name] = file
	case "unlink":
		succeeds = exists
		d[c.name] = namedFile{}
	case "rename":
		succeeds = exists
		if d[c.to] != d[c.name] {
			d[c.to] = d[c.name]
			d[c.name] = namedFile{}
		}
	case "chmod":
		succeeds = links > 0 || !c.failed // an unlinked file may have been collected
		for i := range d {
			if d[i].ino == c.file.ino {
				d[i] = c.file
			}
		}
	}
	if c.failed {
		return !succeeds, before
	}
	return succeeds, d
}

// racer is one thread of a mount. It bypasses the model of the kernel.
type racer struct {
	*mount
	*rand.Rand
	seen posix.Ino // the last file that it has found
}

func (r *racer) hasFailed(err error) bool {
	expected := errors.Is(err, syscall.ENOENT) || errors.Is(err, syscall.EEXIST) || errors.Is(err, syscall.ESTALE)
	if err != nil && !expected {
		r.t.Error(err)
	}
	return err != nil
}

func (r *racer) lookUp(name int) nameCall {
	e, local := r.CachedEntry(at(fmt.Sprint(name)))
	if !local {
		var err error
		e, err = r.FetchEntry(r.t.Context(), &wire.LookupRequest{At: at(fmt.Sprint(name))})
		r.hasFailed(err)
	}
	if e.Attr.Ino != 0 {
		r.seen = e.Attr.Ino
	}
	file := namedFile{e.Attr.Ino, e.Attr.Mode.Perm()}
	return nameCall{kind: "lookup", name: name, file: file, links: e.Attr.Nlink, local: local}
}

// list finds one name in a listing, which POSIX does not require to be atomic as a whole.
func (r *racer) list(name int) nameCall {
	c := nameCall{kind: "list", name: name}
	page, err := r.ListDir(r.t.Context(), root, posix.RootIno, "")
	if r.hasFailed(err) {
		return c
	}
	for _, e := range page.Entries {
		if e.Name == fmt.Sprint(name) {
			c.file.ino = e.Ino
		}
	}
	return c
}

func (r *racer) change(name int) nameCall {
	c := nameCall{name: name, to: r.IntN(racedNames), file: namedFile{r.seen, posix.Mode(r.IntN(0o1000))}}
	path := at(fmt.Sprint(name))
	var cmd command.Command
	switch n := r.IntN(10); {
	case n < 3 || r.seen == 0:
		c.kind = "create"
		cmd = &command.Create{At: path, Mode: syscall.S_IFREG | c.file.perm, Exclusive: true}
	case n < 4:
		c.kind = "link"
		cmd = &command.Link{Old: command.At{Dir: r.seen}, New: path}
	case n < 6:
		c.kind = "unlink"
		cmd = &command.Unlink{At: path}
	case n < 8:
		c.kind = "rename"
		cmd = &command.Rename{Old: path, New: at(fmt.Sprint(c.to))}
	default:
		c.kind = "chmod"
		cmd = &command.SetAttr{At: command.At{Dir: r.seen}, Mask: command.SetMode, Mode: c.file.perm}
	}

	switch c.kind {
	case "link":
	case "create":
		if h, _ := r.CreateAsync(r.t.Context(), asRoot, path, syscall.O_WRONLY, c.file.perm, 0); h != nil {
			c.local = true
			c.file.ino = h.Ino()
			r.hasFailed(h.Close())
		}
	default:
		_, err := r.MutateAsync(r.t.Context(), asRoot, cmd)
		c.local = err == nil
	}
	if !c.local {
		res, err := r.Mutate(r.t.Context(), root, cmd)
		c.failed = r.hasFailed(err)
		if c.kind == "create" {
			c.file.ino = res.Attr.Ino
		}
	}
	return c
}

// raceOnNames runs two threads on each of three mounts, and returns their calls.
func raceOnNames(t *testing.T, seed uint64) (history []porcupine.Operation) {
	c := simulate.Up(t, 1, 1, chunkBytes)
	defer c.Down()
	var racers []*racer
	for _, name := range []string{"a", "b", "c"} {
		m := newMount(t, c, name, false)
		defer m.Close()
		for range 2 {
			racers = append(racers, &racer{mount: m, Rand: rand.New(rand.NewPCG(seed, uint64(len(racers))))})
		}
	}
	c.ImpairNetwork(0, 4*time.Millisecond)

	var clock atomic.Int64 // simulated time stands still during a cache hit
	var mu sync.Mutex
	var wg sync.WaitGroup
	for round := range 8 {
		// Rare changes leave the caches full, and frequent ones lead to shares. A mount that starts early gets a
		// delegation.
		changePercent := []int{5, 15, 60, 60}[round%4]
		for id, r := range racers {
			wg.Go(func() {
				if round%4 == 3 && id >= 2 {
					time.Sleep(150 * time.Millisecond)
				}
				for range 50 {
					call := r.lookUp
					if n := r.IntN(100); n < changePercent {
						call = r.change
					} else if n >= 90 && changePercent < 50 {
						call = r.list
					}
					op := porcupine.Operation{ClientId: id, Call: clock.Add(1)}
					op.Input = call(r.IntN(racedNames))
					op.Return = clock.Add(1)
					mu.Lock()
					history = append(history, op)
					mu.Unlock()
					time.Sleep(time.Duration(r.IntN(2000)) * time.Microsecond)
				}
			})
		}
		wg.Wait()
		time.Sleep(time.Duration(1+round%4/2*20) * time.Second)
	}
	return history
}

func TestNamespaceIsLinearizable(t *testing.T) {
	model := porcupine.Model{
		Init: func() any { return racedDir{} },
		Step: func(d, call, _ any) (bool, any) { return d.(racedDir).step(call.(nameCall)) },
	}
	for seed := range uint64(4) {
		seed += tier.Seed(t)
		var history []porcupine.Operation
		synctest.Test(t, func(t *testing.T) { history = raceOnNames(t, seed) })
		result, info := porcupine.CheckOperationsVerbose(model, history, time.Minute)
		if result == porcupine.Ok {
			continue
		}

		longest := slices.MaxFunc(info.PartialLinearizations()[0], func(a, b []int) int { return len(a) - len(b) })
		for i := max(len(longest)-25, 0); i < min(len(longest)+8, len(history)); i++ {
			op := history[i]
			t.Logf("%d-%d mount %d: %+v, ordered: %t",
				op.Call, op.Return, op.ClientId/2, op.Input, slices.Contains(longest, i))
		}
		t.Errorf("seed %d: the history is %s", seed, result)
	}
}

// While a mount that is cut off can serve a renamed file's old name, nobody sees the new one, even from a new leader.
// Other names do not wait for that mount.
func TestRenameIsHiddenUntilRevoked(t *testing.T) {
	const files = 20
	for _, restart := range []bool{false, true} {
		withTwoMounts(t, files, func(t *testing.T, c *simulate.Cluster, a, cutOff *mount) {
			reader := newMount(t, c, "reader", false)
			defer reader.Close()
			time.Sleep(time.Minute)
			cutOff.stat(at("0"))
			c.Net.Isolate(cutOff.name)
			defer c.Net.Heal()
			var wg sync.WaitGroup
			defer wg.Wait()
			wg.Go(func() {
				if _, err := a.Mutate(t.Context(), root, &command.Rename{Old: at("0"), New: at("new")}); err != nil {
					t.Error(err)
				}
			})
			time.Sleep(100 * time.Millisecond)

			start := time.Now()
			reader.fetch(at(""))
			for i := 1; i < files; i++ {
				reader.stat(at(fmt.Sprint(i)))
			}
			if elapsed := time.Since(start); elapsed > 100*time.Millisecond {
				t.Errorf("lookups of other names took %v", elapsed)
			}

			if restart {
				c.Nodes[0].Stop()
				c.Nodes[0].Start()
			}
			if reader.stat(at("new")).Ino == 0 {
				t.Error("the new name is absent")
			}
			for _, v := range []*volume.Volume{a.Volume, cutOff.Volume} {
				if e, _ := v.CachedEntry(at("0")); e.Attr.Ino != 0 {
					t.Errorf("restart %t: the old name is served after the new one", restart)
				}
			}
		})
	}
}

// The library sends whole paths. Their failure must not reveal a removal while a mount still serves the name.
func TestPathHidesRemovalUntilRevoked(t *testing.T) {
	for _, path := range []string{"/0", "/0/below"} {
		withTwoMounts(t, 1, func(t *testing.T, c *simulate.Cluster, a, cutOff *mount) {
			reader := newMount(t, c, "reader", false)
			defer reader.Close()
			time.Sleep(time.Minute)
			cutOff.stat(at("0"))
			c.Net.Isolate(cutOff.name)
			defer c.Net.Heal()
			var wg sync.WaitGroup
			defer wg.Wait()
			wg.Go(func() {
				if _, err := a.Mutate(t.Context(), root, &command.Unlink{At: at("0")}); err != nil {
					t.Error(err)
				}
			})
			time.Sleep(100 * time.Millisecond)

			_, err := reader.Mutate(t.Context(), root, &command.Unlink{At: at(path)})
			if e, _ := cutOff.CachedEntry(at("0")); !errors.Is(err, syscall.ENOENT) || e.Attr.Ino != 0 {
				t.Errorf("%s: %v, and a mount then finds inode %d", path, err, e.Attr.Ino)
			}
		})
	}
}
