package volume_test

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

	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

// groupScene is a mount on the first of three hosts, and a client that checks what the mount has left.
type groupScene struct {
	t             *testing.T
	cluster       *simulate.Cluster
	mount, reader *volume.Volume
	random        *rand.Rand
}

func withGroupScene(t *testing.T, seed uint64, test func(*groupScene)) {
	defer func(old func() placement.HostID) { volume.LocalHost = old }(volume.LocalHost)
	name, err := os.Hostname()
	must(t, err)
	volume.LocalHost = func() placement.HostID { return placement.HostOf("boot0", name) }
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 3, 1, 1<<20)
		defer c.Down()
		for _, n := range c.Nodes[1:] {
			n.CutPower(0) // another boot ID makes it another host
			n.Start()
		}
		time.Sleep(30 * time.Second)

		s := &groupScene{t: t, cluster: c, random: rand.New(rand.NewPCG(seed, 0))}
		s.mount = volume.Unwrap(c.Client())
		defer s.mount.Close()
		s.reader = volume.Unwrap(c.Client())
		defer s.reader.Close()
		s.mount.EnableWriteBack()
		s.mount.EnableLeases(func(posix.Ino, string) func() { return nil }, false)
		s.mount.Usage.Mount.Store(true)
		time.Sleep(time.Second)
		test(s)
	})
}

// contentsOf returns a version of a file. The version is also the file's mtime.
func contentsOf(file int, version posix.Time) []byte {
	return bytes.Repeat(fmt.Appendf(nil, "%d.%d ", file, version), 1+file*97%4000)
}

func (s *groupScene) mutate(cmd command.Command) error {
	_, err := s.mount.MutateAsync(s.t.Context(), asRoot, cmd)
	if err == volume.ErrMustCommit {
		_, err = s.mount.Mutate(s.t.Context(), root, cmd)
	}
	return err
}

// save writes a version of a file under a temporary name, sets its mtime and renames it, as rsync does. Some files stay
// open, so that the leader has to recover their size and mtime if the mount dies.
func (s *groupScene) save(file int, version posix.Time) (err error) {
	ctx := s.t.Context()
	temporary := at(fmt.Sprint("temporary", file))
	h, _ := s.mount.CreateAsync(ctx, asRoot, temporary, os.O_WRONLY, 0o644, 0)
	if h == nil {
		h, err = s.mount.Open(ctx, root, temporary, os.O_WRONLY|os.O_CREATE, 0o644, 0)
		if err != nil {
			return err
		}
	}
	if s.random.IntN(4) > 0 {
		defer h.Close()
	}
	if _, err := h.WriteAt(ctx, contentsOf(file, version), 0); err != nil {
		return err
	}
	setMtime := &command.SetAttr{At: command.At{Dir: h.Ino()}, Mask: command.SetMtime, Mtime: version}
	if err := s.mutate(setMtime); err != nil {
		return err
	}
	if err := h.Flush(ctx); err != nil {
		return err
	}
	return s.mutate(&command.Rename{Old: temporary, New: at(fmt.Sprint(file))})
}

// readVersion returns the version that another client finds, and fails the test unless that version is complete.
func (s *groupScene) readVersion(file int) posix.Time {
	name := fmt.Sprint(file)
	data := readFile(s.t, s.reader, name)
	r, err := s.reader.Lookup(s.t.Context(), &wire.LookupRequest{At: at(name)})
	must(s.t, err)
	if !bytes.Equal(data, contentsOf(file, r.Attr.Mtime)) {
		s.t.Fatalf("file %d has the mtime %d and %d bytes: %.20q", file, r.Attr.Mtime, len(data), data)
	}
	return r.Attr.Mtime
}

// killNodes kills the first n nodes, and starts them again after the outage.
func (s *groupScene) killNodes(n int, outage time.Duration) {
	for _, node := range s.cluster.Nodes[:n] {
		node.Kill()
	}
	time.Sleep(outage)
	for _, node := range s.cluster.Nodes[:n] {
		node.Start()
	}
}

// expectFailure makes a call so late in an outage that the queue's timeout comes before the call's own.
func (s *groupScene) expectFailure(call func() error) {
	time.AfterFunc(20*time.Second, func() {
		if call() == nil {
			s.t.Error("a call that depends on the unstored files has succeeded")
		}
	})
}

// A fault strikes while closed files are still in the mount's memory. Each name must keep a complete version.
func TestGroupedFilesAreWholeOrAbsent(t *testing.T) {
	faults := []struct {
		name    string
		mayLose bool
		inject  func(*groupScene)
	}{
		{"none", false, func(*groupScene) {}},
		{"node restarts", false, func(s *groupScene) { s.killNodes(1, 10*time.Second) }},
		{"cluster is down for long", false, func(s *groupScene) {
			s.expectFailure(func() error { return s.mount.Sync(s.t.Context()) })
			s.killNodes(3, 2*time.Minute)
		}},
		{"node is down for long", true, func(s *groupScene) {
			s.expectFailure(func() error { return s.mutate(&command.Unlink{At: at("0")}) })
			s.killNodes(1, 2*time.Minute)
		}},
		{"requests are lost", false, func(s *groupScene) {
			s.cluster.ImpairNetwork(0.3, 0)
			time.Sleep(200 * time.Millisecond)
			s.cluster.ImpairNetwork(0, 0)
		}},
		{"mount dies", true, func(s *groupScene) { s.mount.Abort() }},
	}
	for _, fault := range faults {
		for round := range uint64(2) {
			t.Run(fault.name, func(t *testing.T) {
				withGroupScene(t, tier.Seed(t)+round, func(s *groupScene) {
					s.checkFault(fault.inject, fault.mayLose)
				})
			})
		}
	}
}

func (s *groupScene) checkFault(inject func(*groupScene), mayLose bool) {
	const files, oldVersion, newVersion = 100, 1, 2
	for file := range files {
		must(s.t, s.save(file, oldVersion))
	}
	must(s.t, s.mount.Sync(s.t.Context()))

	// The loop ends with a file whose close has not stored it.
	saved := 0
	for least, isGrouped := 10+s.random.IntN(files/2), false; saved < least || !isGrouped; saved++ {
		if saved == files {
			s.t.Fatal("each close has waited for its data")
		}
		time.Sleep(time.Duration(s.random.IntN(4000)) * time.Microsecond)
		start := time.Now()
		must(s.t, s.save(saved, newVersion))
		isGrouped = time.Since(start) == 0 // any request takes virtual time
	}
	inject(s)
	time.Sleep(2 * time.Minute)

	lost := 0
	for file := range saved {
		if s.readVersion(file) == oldVersion {
			lost++
		}
	}
	if lost > 0 != mayLose {
		s.t.Errorf("%d of %d new versions are lost", lost, saved)
	}
	if err := s.mount.Close(); lost > 0 && err == nil && s.mount.Losses.Err() == nil {
		s.t.Errorf("the loss of %d new versions is not reported", lost)
	}
}

// A full disk must fail the close of a file, and never a file whose close has succeeded.
func TestGroupedFilesFitOnFullDisk(t *testing.T) {
	withGroupScene(t, tier.Seed(t), func(s *groupScene) {
		saved := 0
		for ; saved < 20; saved++ {
			must(s.t, s.save(saved, 1))
		}

		// Without the listing, each new name would need a lookup, which commits the queue.
		_, err := s.mount.ListDir(s.t.Context(), root, posix.RootIno, "")
		must(s.t, err)

		// The data files cannot grow any more, but the journal and the Raft log can.
		s.cluster.Nodes[0].FailDisk(faultfs.Fault{Op: faultfs.Allocate, Name: "data-", Err: syscall.ENOSPC})
		grouped := 0
		for ; err == nil && saved < 100_000; saved++ {
			start := time.Now()
			err = s.save(saved, 1)
			if time.Since(start) == 0 {
				grouped++
			}
		}
		if grouped < saved/2 {
			s.t.Errorf("only %d of %d files were grouped", grouped, saved)
		}
		if !errors.Is(err, syscall.ENOSPC) {
			s.t.Fatalf("file %d: %v, want ENOSPC", saved, err)
		}
		for file := max(saved-500, 0); file < saved-1; file++ {
			s.readVersion(file)
		}
	})
}
