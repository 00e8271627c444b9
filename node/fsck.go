package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxFaults    = 1000 // listed, and repaired, by one check
	recheckTimes = 20   // how often a file is looked at that changes meanwhile
	recheckPause = 100 * time.Millisecond
)

// checker is the check that the metadata leader makes, one at a time.
type checker struct {
	wake chan struct{}

	mu     sync.Mutex
	run    uint64
	repair bool
	last   wire.FsckReply
}

func (c *checker) note(change func(*wire.FsckReply)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change(&c.last)
}

// askFsck answers wire.Fsck.
func (n *Node) askFsck(_ context.Context, r *wire.FsckRequest) (*wire.FsckReply, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	c := &n.checks
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.run != r.Run {
		if c.last.Running {
			return nil, refuse(syscall.EBUSY, "another check is under way")
		}
		c.run, c.repair, c.last = r.Run, r.Repair, wire.FsckReply{Running: true}
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
	reply := c.last
	return &reply, nil
}

// check carries out the checks that are asked for while this node leads the metadata.
func (n *Node) check(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			n.checks.note(func(r *wire.FsckReply) {
				if r.Running {
					r.Running, r.Error = false, "another node leads the metadata now"
				}
			})
			return nil
		case <-n.checks.wake:
		}
		n.checks.mu.Lock()
		repair := n.checks.repair
		n.checks.mu.Unlock()
		err := n.fsck(ctx, repair)
		n.checks.note(func(r *wire.FsckReply) {
			if r.Running = false; err != nil {
				r.Error = err.Error()
			}
			n.log.Info("namespace checked", zap.Int64("inodes", r.Done), zap.Int("faults", len(r.Faults)), zap.Error(err))
		})
	}
}

func (n *Node) freeze(ctx context.Context) (snap *state.Snapshot, err error) {
	return snap, n.view(ctx, func(s *state.State) syscall.Errno {
		snap = s.Freeze()
		return 0
	})
}

// fsck compares the namespace with itself, then each file with its chunks.
func (n *Node) fsck(ctx context.Context, repair bool) error {
	snap, err := n.freeze(ctx)
	if err != nil {
		return err
	}
	n.checks.note(func(r *wire.FsckReply) { r.Inodes = int64(snap.Len()) })
	faults := nameFaults(snap)
	if len(faults) > 0 && repair {
		if err := n.mendNames(ctx, faults); err != nil {
			return err
		}
	}
	suspects, err := n.compareChunks(ctx, snap)
	if err != nil {
		return err
	}
	repair = repair && snap.Len() > 1 // without any files a dump is yet to be loaded, and these are their chunks
	for ; len(suspects) > 0 && len(faults) < maxFaults; suspects = suspects[1:] {
		found, err := n.recheck(ctx, suspects[0], repair)
		if err != nil {
			return fmt.Errorf("inode %d: %w", suspects[0], err)
		}
		faults = append(faults, found...)
	}
	return n.tellFaults(ctx, faults, len(suspects))
}

// nameFaults returns what is wrong with the namespace alone.
func nameFaults(snap *state.Snapshot) (faults []wire.FsckFault) {
	found := snap.Check()
	of := map[posix.Ino]bool{}
	for _, f := range found {
		of[f.Ino], of[f.Dir] = true, true
	}
	paths := snap.Paths(of)
	for _, f := range found {
		w := wire.FsckFault{Kind: string(f.Kind), Ino: f.Ino, Text: f.Text, Path: paths[f.Ino]}
		if dir, ok := paths[f.Dir]; f.Name != "" && ok {
			w.Path = strings.TrimSuffix(dir, "/") + "/" + f.Name
		} else if f.Name != "" {
			w.Text = fmt.Sprintf("%q in inode %d %s", f.Name, f.Dir, f.Text)
		}
		faults = append(faults, w)
	}
	return faults
}

// mendNames repairs the namespace and notes whether that was all.
func (n *Node) mendNames(ctx context.Context, faults []wire.FsckFault) error {
	if err := n.propose(ctx, &command.Mend{Names: true}); err != nil {
		return err
	}
	snap, err := n.freeze(ctx)
	if err != nil {
		return err
	}
	left := len(snap.Check())
	for i := range faults {
		faults[i].Repaired = left == 0
	}
	return nil
}

// tellFaults makes the faults known, with paths. left files were not looked at.
func (n *Node) tellFaults(ctx context.Context, faults []wire.FsckFault, left int) error {
	snap, err := n.freeze(ctx)
	if err != nil {
		return err
	}
	left += max(len(faults)-maxFaults, 0)
	faults = faults[:min(len(faults), maxFaults)]
	of := map[posix.Ino]bool{}
	for _, f := range faults {
		of[f.Ino] = true
	}
	paths := snap.Paths(of)
	for i := range faults {
		faults[i].Path = cmp.Or(faults[i].Path, paths[faults[i].Ino])
	}
	n.checks.note(func(r *wire.FsckReply) { r.Faults, r.More = faults, int64(left) })
	return nil
}

// chunksOn returns the chunks of a target in order, from those of inode first on. The last element may be an error.
func (n *Node) chunksOn(ctx context.Context, m *placement.Map, t placement.TargetID, first posix.Ino) iter.Seq2[chunkstore.Info, error] {
	return func(yield func(chunkstore.Info, error) bool) {
		for after := (chunkstore.ID{Ino: first - 1, Index: math.MaxUint64}); ; {
			page, err := callTarget(ctx, n, m, t, wire.ListChunks, &wire.ListChunksRequest{Target: t, After: after, Limit: pageEntries})
			if err != nil {
				yield(chunkstore.Info{}, fmt.Errorf("list the chunks of target %d: %w", t, err))
				return
			}
			if len(page.Chunks) == 0 {
				return
			}
			for _, i := range page.Chunks {
				if after = i.ID; !yield(i, nil) {
					return
				}
			}
		}
	}
}

// cursor stands on a chunk of a target.
type cursor struct {
	target placement.TargetID
	next   func() (chunkstore.Info, error, bool)
	info   chunkstore.Info
	end    bool
}

func (c *cursor) step() (err error) {
	var more bool
	c.info, err, more = c.next()
	c.end = !more
	return err
}

// compareChunks goes through all inodes and all chunks in the order of their inodes, and returns where they may not agree.
func (n *Node) compareChunks(ctx context.Context, snap *state.Snapshot) (suspects []posix.Ino, err error) {
	m := n.meta.Map()
	var cursors []*cursor
	for _, t := range m.Targets {
		if t.State == placement.Out {
			continue
		}
		next, stop := iter.Pull2(n.chunksOn(ctx, m, t.ID, 1))
		defer stop()
		c := &cursor{target: t.ID, next: next}
		if err := c.step(); err != nil {
			return nil, err
		}
		cursors = append(cursors, c)
	}
	inode, stop := iter.Pull(snap.Inodes())
	defer stop()
	f, there := inode()
	for ctx.Err() == nil {
		ino := snap.NextIno() // files made since are not looked at
		if there {
			ino = f.Attr.Ino
		}
		for _, c := range cursors {
			if !c.end {
				ino = min(ino, c.info.ID.Ino)
			}
		}
		if ino >= snap.NextIno() {
			return suspects, nil
		}
		chunks, err := take(cursors, ino)
		if err != nil {
			return nil, err
		}
		var file *state.Found
		if there && f.Attr.Ino == ino {
			found := f
			file = &found
			f, there = inode()
		}
		if snap.Unborn(ino) {
			continue // written, and about to be made
		}
		if len(judge(m, file, chunks)) > 0 {
			suspects = append(suspects, ino)
		}
		n.checks.note(func(r *wire.FsckReply) {
			r.Chunks += int64(len(chunks))
			r.Done += count(file != nil)
		})
	}
	return nil, ctx.Err()
}

// take returns the chunks of an inode on which the cursors stand, and moves them behind.
func take(cursors []*cursor, ino posix.Ino) (chunks []held, err error) {
	for _, c := range cursors {
		for !c.end && c.info.ID.Ino == ino {
			chunks = append(chunks, held{c.target, c.info})
			if err := c.step(); err != nil {
				return nil, err
			}
		}
	}
	return chunks, nil
}

// recheck looks at one file until neither it nor the cluster map changes meanwhile, and repairs what can be repaired. What
// changes all the time is in use, and left alone.
func (n *Node) recheck(ctx context.Context, ino posix.Ino, repair bool) ([]wire.FsckFault, error) {
	var err error
	for range recheckTimes {
		var faults []chunkFault
		var steady bool
		if faults, steady, err = n.lookTwice(ctx, ino); steady {
			return n.mendFile(ctx, ino, faults, repair)
		}
		var s *wire.Status
		if err != nil && (!errors.As(err, &s) || s.Class != wire.Redirect && s.Class != wire.Transient) {
			return nil, err
		}
		select {
		case <-time.After(recheckPause):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return nil, err
}

// lookTwice examines a file, and reports whether it and the cluster map were the same before and after.
func (n *Node) lookTwice(ctx context.Context, ino posix.Ino) (faults []chunkFault, steady bool, err error) {
	m := n.meta.Map()
	before, err := n.file(ctx, ino)
	if err != nil {
		return nil, false, err
	}
	if faults, err = n.examine(ctx, m, before, ino); err != nil {
		return nil, false, err
	}
	after, err := n.file(ctx, ino)
	if err != nil || (before == nil) != (after == nil) || n.meta.Map() != m {
		return nil, false, err
	}
	return faults, before == nil || before.Attr.Version == after.Attr.Version, nil
}

func (n *Node) mendFile(ctx context.Context, ino posix.Ino, faults []chunkFault, repair bool) (told []wire.FsckFault, err error) {
	for _, f := range faults {
		w := wire.FsckFault{Kind: f.kind, Ino: ino, Text: f.text}
		if repair {
			if w.Repaired, err = n.mendChunks(ctx, ino, f); err != nil {
				return nil, err
			}
		}
		told = append(told, w)
	}
	return told, nil
}

// file returns an inode as it is now, or nil. One that is being truncated or removed counts as being written.
func (n *Node) file(ctx context.Context, ino posix.Ino) (*state.Found, error) {
	var f state.Found
	err := n.view(ctx, func(s *state.State) (errno syscall.Errno) {
		f, errno = s.Lookup(command.At{Dir: ino}, true, &posix.Cred{}, 0)
		if _, trimming := s.Trimming(ino); trimming {
			f.Attr.Writing = true
		}
		return errno
	})
	if errors.Is(err, syscall.ESTALE) {
		return nil, nil
	}
	return &f, err
}

// examine is judge for one file. A chain whose head died may have copies that differ until somebody uses the chunk, so each is used.
func (n *Node) examine(ctx context.Context, m *placement.Map, f *state.Found, ino posix.Ino) ([]chunkFault, error) {
	for again := false; ; again = true {
		var chunks []held
		for _, t := range m.Targets {
			if t.State == placement.Out {
				continue
			}
			for i, err := range n.chunksOn(ctx, m, t.ID, ino) {
				if err != nil {
					return nil, err
				}
				if i.ID.Ino != ino {
					break
				}
				chunks = append(chunks, held{t.ID, i})
			}
		}
		faults := judge(m, f, chunks)
		if again || f == nil || len(faults) == 0 {
			return faults, nil
		}
		for _, c := range chunks {
			chain, ok := m.Locate(f.Layout, ino, c.ID.Index)
			if !ok || len(chain.Serving) == 0 {
				continue
			}
			at := wire.Place{Target: chain.Serving[0], Epoch: m.Epoch, Chunk: c.ID, Layout: f.Layout}
			if _, err := callTarget(ctx, n, m, at.Target, wire.ChunkMap, &wire.ChunkRange{Place: at}); err != nil {
				return nil, err
			}
		}
	}
}

// mendChunks repairs a fault, and reports whether that is possible.
func (n *Node) mendChunks(ctx context.Context, ino posix.Ino, f chunkFault) (bool, error) {
	switch f.kind {
	case faultOrphan:
		return true, n.everyTarget(ctx, func(ctx context.Context, m *placement.Map, t placement.TargetID) error {
			_, err := callTarget(ctx, n, m, t, wire.RemoveFiles, &wire.RemoveFilesRequest{Target: t, Inos: []posix.Ino{ino}})
			return err
		})
	case faultBehind:
		if err := n.propose(ctx, &command.Mend{Cut: []posix.Ino{ino}}); err != nil {
			return false, err
		}
		return true, n.trim(ctx, ino)
	case faultCopy:
		return true, n.propose(ctx, &command.Synced{Target: f.lacks, Chains: []command.Duty{f.duty}, Again: true})
	}
	return false, nil
}
