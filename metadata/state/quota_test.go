package state

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/tier"
)

// listTree returns the inodes below dir, using only what a client can see.
func listTree(m *machine, dir posix.Ino, found map[posix.Ino]posix.Attr) map[posix.Ino]posix.Attr {
	page, _ := m.ReadDir(dir, &posix.Cred{}, "", 0, true)
	for _, a := range page.Attrs {
		found[a.Ino] = a
		if a.Mode.IsDir() {
			listTree(m, a.Ino, found)
		}
	}
	return found
}

func recountTree(m *machine, dir posix.Ino) (u Usage) {
	for _, a := range listTree(m, dir, map[posix.Ino]posix.Attr{}) {
		u.Files++
		if a.Mode.IsRegular() {
			u.Bytes += a.Size
		}
	}
	return u
}

// drawQuotaCommand returns a command that is likely to succeed and to change the usage of a tree.
func drawQuotaCommand(r *rand.Rand, c *client, reserved *posix.Ino) command.Command {
	dirs, files := []posix.Ino{posix.RootIno}, []posix.Ino{0}
	for ino, a := range listTree(c.m, posix.RootIno, map[posix.Ino]posix.Attr{}) {
		if a.Mode.IsDir() {
			dirs = append(dirs, ino)
		} else {
			files = append(files, ino)
		}
	}
	slices.Sort(dirs)
	slices.Sort(files)
	dir := func() posix.Ino { return dirs[r.IntN(len(dirs))] }
	name := func() command.At { return command.At{Dir: dir(), Path: fmt.Sprint(r.IntN(3))} }
	file := command.At{Dir: files[r.IntN(len(files))]}
	switch r.IntN(20) {
	case 0, 1:
		return &command.Mkdir{At: name()}
	case 2, 3:
		return &command.Create{At: name(), Write: true, Truncate: r.IntN(2) == 0}
	case 4:
		return &command.Symlink{At: name(), Target: "x"}
	case 5:
		tmp := c.do(&command.Create{At: command.At{Dir: dir()}, Tmpfile: true, Write: true}).Attr.Ino
		c.do(&command.SetAttr{At: command.At{Dir: tmp}, Mask: command.SetSize, Size: 7})
		return &command.Link{Old: command.At{Dir: tmp}, New: name()}
	case 6, 7:
		return &command.Link{Old: file, New: name()}
	case 8:
		return &command.Unlink{At: name(), Dir: r.IntN(2) == 0}
	case 9:
		return &command.SetAttr{
			At: file, Mask: command.SetSize | command.SetUID, Size: r.Int64N(1000), UID: r.Uint32N(3),
		}
	case 10:
		g := c.do(&command.OpenWrite{At: file}).Attr.Generation
		return &command.ReportWrites{
			Files: []command.WriteReport{{Ino: file.Dir, Generation: g, Modified: true, End: r.Int64N(2000)}},
		}
	case 11:
		limits := []Usage{{}, {Files: 10}, {Bytes: 3000}, {Files: 1000}, {Files: 1000}}
		return &command.SetQuota{Dir: dir(), Limit: limits[r.IntN(len(limits))]}
	case 12:
		return &command.TrackTree{Dir: dir()}
	case 13:
		*reserved++
		at := name()
		return &command.Batch{Ops: []command.Op{newCreateOp(at.Dir, at.Path, *reserved)}}
	}
	flags := []uint32{0, 0, 0, command.RenameExchange, command.RenameExchange, command.RenameWhiteout}
	return &command.Rename{Old: name(), New: name(), Flags: flags[r.IntN(len(flags))]}
}

// TestQuotaCounters compares the counters with a recount after each of a random sequence of commands.
// Counts of large trees are applied late, repeatedly, and across restarts. Some namespaces are on disk.
func TestQuotaCounters(t *testing.T) {
	defer func(n int64) { maxInlineLinks = n }(maxInlineLinks)
	maxInlineLinks = 6
	seed := tier.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	compared, corrected := 0, 0
	for round := range 20 {
		m := newMachine()
		restart := func() { m.State = must(Read(bytes.NewReader(encode(t, m.Freeze())))) }
		if round%10 == 0 {
			disk := newDiskMachine(t)
			m, restart = disk.machine, disk.reopen
		}
		c := newClient(t, m)
		reserved := c.must(&command.ReserveInos{}).FirstIno
		var counts []command.Command
		for range 300 {
			cmd := drawQuotaCommand(r, c, &reserved)
			switch trees := m.data().trees.Items(); {
			case r.IntN(100) == 0:
				restart()
			case r.IntN(5) == 0 && len(counts) > 0:
				cmd = counts[max(0, len(counts)-1-r.IntN(3))]
			case r.IntN(3) == 0 && len(trees) > 0:
				if count := must(m.Freeze().CountTree(t.Context(), trees[r.IntN(len(trees))].dir)); count != nil {
					counts = append(counts, count)
				}
			}
			pending := len(m.UncountedQuotas())
			c.do(cmd)
			if cmd.Kind() == command.KindCorrectUsage && len(m.UncountedQuotas()) < pending {
				corrected++
			}
			snap := m.Freeze()
			for _, q := range snap.Quotas() {
				if want := recountTree(m, q.Dir); !q.Counting && q.Used != want {
					t.Fatalf("seed %d: after %s %+v, directory %d uses %+v, want %+v",
						seed, cmd.Kind(), cmd, q.Dir, q.Used, want)
				} else if !q.Counting {
					compared++
				}
			}
			if problems := snap.Check(); len(problems) > 0 {
				t.Fatalf("seed %d: after %s %+v: %+v", seed, cmd.Kind(), cmd, problems)
			}
		}
	}
	if compared < 1000 || corrected < 5 {
		t.Errorf("seed %d: only %d comparisons and %d completed counts", seed, compared, corrected)
	}
}

// Each row starts with /q at its limits of 3 files and 10 bytes, in /q/d, /q/d/ten and /q/empty, and with
// user 7 at the default limits of one file and 5 bytes, in /five.
func TestQuotaEnforcement(t *testing.T) {
	resize := func(path string, size int64) *command.SetAttr {
		return &command.SetAttr{At: root(path), Mask: command.SetSize, Size: size}
	}
	for _, tt := range []struct {
		name string
		uid  uint32
		cmd  command.Command
		want syscall.Errno
	}{
		{"create", 0, &command.Create{At: root("q/d/x")}, syscall.EDQUOT},
		{"open existing", 0, &command.Create{At: root("q/d/ten"), Write: true}, 0},
		{"existing name", 0, &command.Mkdir{At: root("q/d")}, syscall.EEXIST},
		{"mkdir", 0, &command.Mkdir{At: root("q/x")}, syscall.EDQUOT},
		{"mknod", 0, &command.Create{At: root("q/x"), Mode: syscall.S_IFIFO}, syscall.EDQUOT},
		{"symlink", 0, &command.Symlink{At: root("q/x"), Target: "y"}, syscall.EDQUOT},
		{"grow", 0, resize("q/empty", 1), syscall.EDQUOT},
		{"grow without bound", 0, resize("q/empty", posix.FileSizeMax), syscall.EDQUOT},
		{"shrink", 0, resize("q/d/ten", 9), 0},
		{"link within", 0, &command.Link{Old: root("q/d/ten"), New: root("q/x")}, 0},
		{"link into", 0, &command.Link{Old: root("five"), New: root("q/x")}, syscall.EDQUOT},
		{"rename within", 0, &command.Rename{Old: root("q/d/ten"), New: root("q/x")}, 0},
		{"rename out", 0, &command.Rename{Old: root("q/d"), New: root("x")}, 0},
		{"rename into", 0, &command.Rename{Old: root("five"), New: root("q/x")}, syscall.EDQUOT},
		{"replace larger", 0, &command.Rename{Old: root("five"), New: root("q/d/ten")}, 0},
		{"replace smaller", 0, &command.Rename{Old: root("five"), New: root("q/empty")}, syscall.EDQUOT},
		{"exchange larger", 0, &command.Rename{Old: root("q/d"), New: root("five"), Flags: command.RenameExchange}, 0},
		{
			"exchange smaller", 0,
			&command.Rename{Old: root("q/empty"), New: root("five"), Flags: command.RenameExchange}, syscall.EDQUOT,
		},
		{"delegate", 0, &command.Delegate{Dir: posix.RootIno}, syscall.EOPNOTSUPP},
		{"user creates", 7, &command.Mkdir{At: root("x")}, syscall.EDQUOT},
		{"owner's file grows", 0, resize("five", 6), syscall.EDQUOT},
		{"other user", 8, &command.Mkdir{At: root("x")}, 0},
		{"root is exempt", 0, &command.Mkdir{At: root("x")}, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := newClient(t, newMachine())
			c.must(&command.SetAttr{At: root("/"), Mask: command.SetMode, Mode: 0o777})
			q := c.must(&command.Mkdir{At: root("q")}).Attr.Ino
			for _, cmd := range []command.Command{
				&command.SetQuota{Dir: q, Limit: Usage{Files: 3, Bytes: 10}},
				&command.SetQuota{UID: command.DefaultUser, Limit: Usage{Files: 1, Bytes: 5}},
				&command.Mkdir{At: root("q/d")}, &command.Create{At: root("q/d/ten")}, resize("q/d/ten", 10),
				&command.Create{At: root("q/empty")}, &command.Create{At: root("five")}, resize("five", 5),
				&command.SetAttr{At: root("five"), Mask: command.SetUID, UID: 7},
			} {
				c.must(cmd)
			}
			c.Cred.UID = tt.uid
			if got := c.do(tt.cmd).Errno; got != tt.want {
				t.Errorf("got %v, want %v", got, tt.want)
			}
			if problem := checkInvariants(c.m.State); problem != "" {
				t.Error(problem)
			}
		})
	}
}

// A command counts only a small part of a large tree. fsck finds wrong counters, and has them recounted.
func TestCountLargeTree(t *testing.T) {
	m := newMachine()
	populate(t, m, 3000)
	c := newClient(t, m)
	c.must(&command.SetQuota{Dir: posix.RootIno, Limit: Usage{Files: 1 << 20}})
	if q := m.Freeze().Quotas()[0]; !q.Counting || q.Used.Files > maxInlineLinks+1 {
		t.Errorf("after SetQuota: %+v", q)
	}
	finish := func() {
		t.Helper()
		count := must(m.Freeze().CountTree(t.Context(), posix.RootIno))
		c.must(&command.Create{At: root(fmt.Sprint(m.index))})
		c.must(count)
		if q := m.Freeze().Quotas()[0]; q.Counting || q.Used != recountTree(m, posix.RootIno) {
			t.Errorf("after the count: %+v", q)
		}
	}
	finish()
	m.data().chargeTrees([]posix.Ino{posix.RootIno}, command.TreeUsage{Bytes: 1}, 1)
	m.data().usage[5] = Usage{Files: 1}
	if found := m.Freeze().Check(); len(found) != 2 || found[0].Kind != WrongUsage || found[1].Kind != WrongUsage {
		t.Errorf("Check = %+v, want two wrong counters", found)
	}
	c.must(&command.Repair{Namespace: true})
	finish()
	if len(m.Freeze().Check()) != 0 {
		t.Errorf("after the repair: %+v", m.Freeze().Check())
	}
}

// BenchmarkScaleQuota reports the CPU time of a create five levels below the root, without and with a
// quota there, and of setting that quota on a tree of 100,000 files.
func BenchmarkScaleQuota(b *testing.B) {
	set := &command.SetQuota{Dir: posix.RootIno, Limit: Usage{Files: 1 << 40}}
	unset := &command.SetQuota{Dir: posix.RootIno}
	for name, quota := range map[string]*command.SetQuota{"create/none": unset, "create/quota": set} {
		b.Run(name, func(b *testing.B) {
			m, dir := newMachine(), posix.RootIno
			for range 5 {
				dir = m.do(command.Header{}, &command.Mkdir{At: command.At{Dir: dir, Path: "d"}}).Attr.Ino
			}
			m.do(command.Header{}, quota)
			defer measureCPU(b)()
			for i := range b.N {
				m.do(command.Header{}, &command.Create{At: command.At{Dir: dir, Path: fmt.Sprint(i)}})
			}
		})
	}
	m := newMachine()
	populate(b, m, 100_000)
	b.Run("set", func(b *testing.B) {
		defer measureCPU(b)()
		for range b.N {
			m.do(command.Header{}, unset)
			m.do(command.Header{}, set)
		}
	})
}

// The sum of two such files is negative, and that of four is 0.
func TestMoveHugeSparseFilesIntoQuota(t *testing.T) {
	c := newClient(t, newMachine())
	c.must(&command.SetQuota{Dir: c.must(&command.Mkdir{At: root("q")}).Attr.Ino, Limit: Usage{Bytes: 1 << 20}})
	c.must(&command.Mkdir{At: root("d")})
	for i := range 4 {
		at := root(fmt.Sprint("d/", i))
		c.must(&command.Create{At: at})
		c.must(&command.SetAttr{At: at, Mask: command.SetSize, Size: 1 << 62})
		if got := c.do(&command.Rename{Old: root("d"), New: root("q/d")}).Errno; got != syscall.EDQUOT {
			t.Fatalf("move of %d files of 4 EiB: %v, want EDQUOT", i+1, got)
		}
	}
}
