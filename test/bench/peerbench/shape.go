package main

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"path"
	"strings"

	"github.com/dustin/go-humanize"
)

// maxRanks is the most ranks of one host: one for each GPU of a large node.
const maxRanks = 8

type (
	naming    string
	layout    string
	access    string
	operation string
)

const (
	numberedNames naming = "numbered"
	hashedNames   naming = "hashed"
	randomNames   naming = "random"

	flatDirs    layout = "flat"
	perRankDirs layout = "per-rank"
	deepDirs    layout = "deep" // three levels, which all ranks share

	buffered access = "buffered"
	mapped   access = "mmap"
	direct   access = "O_DIRECT"

	opWrite   operation = "write"   // each rank writes its share of the files
	opRead    operation = "read"    // each rank reads its share of the files
	opRemove  operation = "remove"  // each rank removes its share of the files
	opLoad    operation = "load"    // each host reads all files, piece by piece
	opBarrier operation = "barrier" // each rank creates one of its files, awaits one of every other rank, and repeats
	opAppend  operation = "append"  // each rank appends Count lines to the only file

	opCheckNames operation = "check names" // the directory holds exactly the files
	opCheckEmpty operation = "check empty" // it holds none
	opCheckLog   operation = "check log"   // the only file holds what opAppend wrote
	opCountRPCs  operation = "count RPCs"
)

// fileSet determines the names, sizes and contents of some files, so that any rank can verify any of them.
type fileSet struct {
	Dir                string
	Seed               uint64
	Names              naming
	Dirs               layout
	Leaves             int // the directories that hold the files, if they are deep
	Files              int
	Owners             int // the ranks among which the files are divided
	MinBytes, MaxBytes int
}

func hash(parts ...any) [sha256.Size]byte { return sha256.Sum256(fmt.Appendln(nil, parts...)) }

func (f fileSet) path(file int) string {
	sum := hash(f.Seed, "name", file)
	leaf := int(sum[0]) % max(f.Leaves, 1)
	var dir, name string
	switch f.Dirs {
	case perRankDirs:
		dir = fmt.Sprint("rank", file*f.Owners/f.Files)
	case deepDirs:
		dir = fmt.Sprintf("%c/%c/%c", 'a'+leaf/16, 'a'+leaf/4%4, 'a'+leaf%4)
	}
	switch f.Names {
	case numberedNames:
		name = fmt.Sprintf("part-%06d.bin", file)
	case hashedNames:
		name = fmt.Sprintf("%x", sum[:20])
	case randomNames:
		name = base64.RawURLEncoding.EncodeToString(sum[4:][:8+sum[3]%16])
	}
	return path.Join(f.Dir, dir, name)
}

func (f fileSet) size(file int) int {
	sum := hash(f.Seed, "size", file)
	return interpolate(f.MinBytes, f.MaxBytes, float64(binary.LittleEndian.Uint32(sum[:]))/math.MaxUint32)
}

func (f fileSet) sumSizes() (bytes int) {
	for file := range f.Files {
		bytes += f.size(file)
	}
	return bytes
}

// interpolate maps 0 to low and 1 to high, such that each doubling gets an equal part of the range.
func interpolate(low, high int, at float64) int {
	if low == high {
		return low
	}
	return int(float64(low) * math.Pow(float64(high)/float64(low), at))
}

// task is what the ranks do in one step.
type task struct {
	fileSet
	Op    operation
	Hosts []int
	Ranks int // on each of these hosts

	Access       access
	RequestBytes int
	HeaderBytes  int // the first write of a file, which leaves the others unaligned
	PieceBytes   int // a tensor or a line
	Count        int
	Shift        int    // a rank takes the share of its counterpart this many hosts further
	Epoch        uint64 // unless 0, selects a permutation of the files, which the ranks then divide
	Shuffled     bool   // each rank has its own random order
	Split        bool   // the ranks of a host divide the pieces; otherwise each reads all
	Reopen       bool   // for each piece
	Rename       bool   // write under a temporary name
	Sync         bool
	Evict        bool // leave nothing in the writer's page cache
	Stat         bool // before each open
	Advise       bool // POSIX_FADV_SEQUENTIAL, as PyTorch gives for a mapping
	Python       bool // add the calls of CPython's open()
}

func (t task) countRanks() int { return len(t.Hosts) * t.Ranks }

// extent is a range of a file.
type extent struct{ file, offset, bytes int }

// plan returns what a rank works on, in order.
func (t task) plan(rank int) (extents []extent) {
	random := rand.New(rand.NewChaCha8(hash(t.Seed, t.Op, rank)))
	switch t.Op {
	case opWrite, opRead, opRemove, opBarrier:
		owner := (rank + t.Shift*t.Ranks) % t.countRanks()
		permutation := rand.New(rand.NewPCG(t.Seed, t.Epoch)).Perm(t.Files)
		for file := range t.Files {
			if file*t.countRanks()/t.Files != owner {
				continue
			}
			if t.Epoch > 0 {
				file = permutation[file]
			}
			extents = append(extents, extent{file, 0, t.size(file)})
		}
	case opLoad:
		for file := range t.Files {
			size := t.size(file)
			for offset := 0; offset < size; offset += t.PieceBytes {
				extents = append(extents, extent{file, offset, min(t.PieceBytes, size-offset)})
			}
		}
		if t.Split {
			local := rank % t.Ranks
			extents = extents[local*len(extents)/t.Ranks : (local+1)*len(extents)/t.Ranks]
		}
	case opAppend:
		for range t.Count {
			extents = append(extents, extent{bytes: t.PieceBytes})
		}
	}
	if t.Shuffled {
		random.Shuffle(len(extents), func(i, j int) { extents[i], extents[j] = extents[j], extents[i] })
	}
	return extents
}

// countWork returns the operations and bytes of all ranks. An operation is a file, a line, or a MiB of a
// large file. It does not use the plans, so that it can check them.
func (t task) countWork() (ops, bytes int) {
	passes := 1
	switch t.Op {
	case opAppend:
		return t.countRanks() * t.Count, t.countRanks() * t.Count * t.PieceBytes
	case opLoad:
		passes = t.countRanks()
		if t.Split {
			passes = len(t.Hosts)
		}
	case opWrite, opRead:
	default:
		return t.Files, 0
	}
	bytes = passes * t.sumSizes()
	return max(passes*t.Files, bytes/mib), bytes
}

func formatBytes(bytes int) string { return humanize.IBytes(uint64(bytes)) }

// describe returns the shape for the report.
func (t task) describe() string {
	sizes := formatBytes(t.MinBytes)
	if t.MaxBytes > t.MinBytes {
		sizes += " to " + formatBytes(t.MaxBytes)
	}
	parts := []string{
		fmt.Sprintf("%d×%d ranks, %d %s files of %s, %s", len(t.Hosts), t.Ranks, t.Files, t.Names, sizes, t.Dirs),
	}
	add := func(applies bool, text string) {
		if applies {
			parts = append(parts, text)
		}
	}
	add(t.Access != "", string(t.Access))
	add(t.RequestBytes > 0 && t.Access != mapped, "requests up to "+formatBytes(t.RequestBytes))
	add(t.PieceBytes > 0, "pieces of "+formatBytes(t.PieceBytes))
	add(t.Count > 0, fmt.Sprint(t.Count, " per rank"))
	add(t.Shift > 0, "of another host")
	add(t.Shuffled || t.Epoch > 0, "shuffled")
	add(t.Split, "split")
	add(t.Reopen, "reopened")
	add(t.Rename, "renamed")
	add(t.Sync, "synced")
	add(t.Stat, "stat")
	add(t.HeaderBytes > 0, "unaligned")
	add(t.Advise, "fadvise")
	add(t.Python, "Python")
	return strings.Join(parts, ", ")
}
