package e2e

import (
	"context"
	"encoding/binary"
	"hash/crc32"
	"math"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// inodeRecord and dentryRecord are metadata snapshot records; see docs/contributing/formats.md.
type inodeRecord struct {
	chunks uint16
	posix.Attr
	layout placement.Layout
	flags  uint64
}

func (r *inodeRecord) Code(c *codec.Coder) {
	r.Attr.Code(c)
	r.layout.Code(c)
	codec.Uint(c, &r.flags)
	codec.Uint(c, &r.chunks)
}

type dentryRecord struct {
	dir  uint64
	name string
	to   uint64
}

func (r *dentryRecord) Code(c *codec.Coder) {
	codec.Uint(c, &r.dir)
	c.String(&r.name)
	codec.Uint(c, &r.to)
}

// editDump rewrites a dump in place. The callbacks may modify a record, or return false to drop it.
func editDump(t *testing.T, name string, inode func(*inodeRecord) (keep bool), dentry func(*dentryRecord) (keep bool)) {
	t.Helper()
	b, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	out, dropped := slices.Clone(b[:12]), uint64(0)
	for b = b[12:]; len(b) > 0; {
		n := binary.LittleEndian.Uint32(b)
		block := b[8 : 8+n]
		b = b[8+n:]
		switch block[0] {
		case 0:
			records, _ := binary.Uvarint(block[1:])
			block = binary.AppendUvarint([]byte{0}, records-dropped)
		case 2:
			block = editBlock(t, block, inode, &dropped)
		case 3:
			block = editBlock(t, block, dentry, &dropped)
		}
		out = binary.LittleEndian.AppendUint32(out, uint32(len(block)))
		out = binary.LittleEndian.AppendUint32(out, crc32.Checksum(block, crc32.MakeTable(crc32.Castagnoli)))
		out = append(out, block...)
	}
	if err := os.WriteFile(name, out, 0o600); err != nil {
		t.Fatal(err)
	}
}

func editBlock[R any, P wire.Ptr[R]](t *testing.T, block []byte, change func(P) bool, dropped *uint64) []byte {
	t.Helper()
	out := []byte{block[0]}
	for c := codec.NewDecoder(block[1:]); len(c.Bytes()) > 0; {
		r := P(new(R))
		r.Code(c)
		if c.Err() != nil {
			t.Fatal(c.Err())
		}
		if change(r) {
			out = codec.Append(out, r)
		} else {
			*dropped++
		}
	}
	return out
}

// fsckReport is the output of 'fsck --json'.
type fsckReport struct {
	Inodes int
	Faults []struct {
		Kind, Path, Text string
		Repaired         bool
	}
}

// runFsck returns the inconsistencies as sorted "kind path" strings, and the number not repaired.
func runFsck(t *testing.T, c *Cluster, args ...string) (faults []string, left int) {
	t.Helper()
	out, errs, code := c.Try(append([]string{"fsck", "--json"}, args...)...)
	var s fsckReport
	if code != 0 && code != 3 {
		t.Fatalf("fsck: exit %d\n%s", code, errs)
	}
	parseJSON(t, out, &s)
	for _, f := range s.Faults {
		faults = append(faults, f.Kind+" "+f.Path)
		if !f.Repaired {
			left++
		}
	}
	if (left > 0) != (code == 3) {
		t.Errorf("fsck: exit %d with %d unrepaired inconsistencies\n%s", code, left, out)
	}
	slices.Sort(faults)
	return faults, left
}

// TestFsck corrupts the metadata by loading an edited dump, and deletes replicas from individual
// nodes. fsck must detect each inconsistency and repair it where possible.
func TestFsck(t *testing.T) {
	t.Parallel()
	c := Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2")
	dir := t.TempDir()
	sh(t, dir,
		`mkdir -p src/names src/data src/r1/x src/r2/y src/reparented; cd src
		for i in gone lost linked; do head -c 10000 /dev/urandom >names/$i; done
		head -c 5000000 /dev/urandom >data/long; head -c 5000000 /dev/urandom >data/copy
		head -c 5000000 /dev/urandom >single
		truncate -s 9M sparse; echo end >>sparse`)
	c.Run("mkdir", "/src")
	c.Run("sync", dir+"/src", ":/src")
	c.Run("layout", "set", "--replicas", "1", "/src")
	c.Run("cp", "/src/single", "/src/one")
	if faults, _ := runFsck(t, c); len(faults) > 0 {
		t.Fatalf("fsck of a healthy cluster found %q", faults)
	}
	ino := func(path string) uint64 {
		var s []struct{ Ino uint64 }
		parseJSON(t, c.Run("stat", "--json", path), &s)
		return s[0].Ino
	}
	gone, linked, names, long := ino("/src/names/gone"), ino("/src/names/linked"), ino("/src/names"),
		ino("/src/data/long")
	src, r1, r2, reparented := ino("/src"), ino("/src/r1"), ino("/src/r2"), ino("/src/reparented")

	c.Run("dump", dir+"/dump")
	editDump(t, dir+"/dump", func(r *inodeRecord) bool {
		switch uint64(r.Ino) {
		case gone:
			return false
		case linked:
			r.Nlink = 3
		case names:
			r.Size = 7
		case long:
			r.Size, r.Blocks = 4999000, 9768
		}
		return true
	}, func(r *dentryRecord) bool {
		const directory = syscall.S_IFDIR >> 12 << 60
		switch {
		case r.name == "lost", r.dir == src && (r.name == "r1" || r.name == "r2"):
			return false
		case r.name == "x": // r1 and r2 form a cycle
			r.to = directory | r2
		case r.name == "y":
			r.to = directory | r1
		case r.dir == reparented && r.name == "..":
			r.to = directory | names
		}
		return true
	})
	c.Run("load", "--force", dir+"/dump")
	want := []string{
		"dangling /src/names/gone", "entries /src", "entries /src/names", "links /src",
		"links /src/names/linked", "loop ",
		"lost ", "lost ", "lost ", "orphan /src/names/gone", "parent ", "parent ", "parent /src/reparented",
		"past-eof /src/data/long",
	}
	if faults, left := runFsck(t, c); !slices.Equal(faults, want) || left != len(want) {
		t.Errorf("found %q, %d unrepaired; want %q", faults, left, want)
	}
	if _, left := runFsck(t, c, "--repair"); left > 0 {
		t.Errorf("%d inconsistencies were not repaired", left)
	}
	if faults, _ := runFsck(t, c); len(faults) > 0 {
		t.Errorf("fsck after repair found %q", faults)
	}
	c.Run("sync", ":/", dir+"/back")
	sh(t, dir,
		`cmp src/names/linked back/src/names/linked; cmp src/names/lost "$(find back/lost+found -type f)"
		head -c 4999000 src/data/long | cmp - back/src/data/long
		cmp src/sparse back/src/sparse; test ! -e back/src/names/gone; test -d back/src/reparented
		find back/lost+found -name x -o -name y | grep .`)

	copied, one := posix.Ino(ino("/src/data/copy")), posix.Ino(ino("/src/one"))
	deleteReplicas(t, c, 0, copied)
	deleteReplicas(t, c, 0, one)
	deleteReplicas(t, c, 1, one)
	want = []string{"missing /src/one", "replica /src/data/copy", "replica /src/data/copy"}
	if faults, left := runFsck(t, c, "--repair"); !slices.Equal(faults, want) || left != 1 {
		t.Errorf("after deleting replicas: %q, %d unrepaired; want %q", faults, left, want)
	}
	c.Run("rm", "/src/one")
	waitFor(t, "the replicas to be restored", func() bool { return countChunks(t, c, 0, copied) == 2 })
	waitFor(t, "the repair to finish", func() bool { return !strings.Contains(c.Status(), "Placement groups") })
	if faults, _ := runFsck(t, c); len(faults) > 0 {
		t.Errorf("final fsck found %q", faults)
	}
	c.Run("get", "/src/data/copy", dir+"/copy")
	sh(t, dir, "cmp src/data/copy copy")
}

// withTarget calls fn with an RPC client and the ID of the node's target.
func withTarget(
	t *testing.T, c *Cluster, node int, fn func(ctx context.Context, r *rpc.Client, target placement.TargetID) error,
) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	r := rpc.NewClient(rpc.ClientConfig{Transport: c.Transport()})
	defer r.Close()
	m, err := rpc.Call(ctx, r, c.Servers[node], wire.ClusterMap, &wire.ClusterMapRequest{})
	if err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(m.Map.Targets, func(t placement.Target) bool { return m.Map.Addr(t.ID) == c.Servers[node] })
	if err := fn(ctx, r, m.Map.Targets[i].ID); err != nil {
		t.Fatal(err)
	}
}

// deleteReplicas removes a file's chunks from one node, bypassing the metadata and replication.
func deleteReplicas(t *testing.T, c *Cluster, node int, ino posix.Ino) {
	t.Helper()
	withTarget(t, c, node, func(ctx context.Context, r *rpc.Client, target placement.TargetID) error {
		_, err := rpc.Call(ctx, r, c.Servers[node], wire.RemoveFiles,
			&wire.RemoveFilesRequest{Target: target, Inos: []posix.Ino{ino}})
		return err
	})
}

func countChunks(t *testing.T, c *Cluster, node int, ino posix.Ino) (n int64) {
	t.Helper()
	withTarget(t, c, node, func(ctx context.Context, r *rpc.Client, target placement.TargetID) error {
		for after := (chunkmeta.ID{Ino: ino - 1, Index: math.MaxUint64}); ; n++ {
			page, err := rpc.Call(ctx, r, c.Servers[node], wire.ListChunks,
				&wire.ListChunksRequest{Target: target, After: after, Limit: 1})
			if err != nil || len(page.Chunks) == 0 || page.Chunks[0].ID.Ino != ino {
				return err
			}
			after = page.Chunks[0].ID
		}
	})
	return n
}
