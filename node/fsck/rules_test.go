package fsck

import (
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
)

func TestCheckFile(t *testing.T) {
	m := &placement.Map{
		Pools: [placement.MaxReplicas][]placement.Chain{1: make([]placement.Chain, placement.MinGroups)},
	}
	for g := range m.Pools[1] {
		m.Pools[1][g].Serving = []placement.TargetID{1, 2}
	}
	const size = 4 << 20
	file := func(change func(*posix.Attr)) *state.InodeInfo {
		f := &state.InodeInfo{Layout: placement.Layout{ChunkBytes: size, Replicas: 2}}
		f.Attr = posix.Attr{Ino: 5, Mode: syscall.S_IFREG, Nlink: 1, Size: size + 5000, Blocks: (size + 8192) / 512}
		if change != nil {
			change(&f.Attr)
		}
		return f
	}
	chunk := func(t placement.TargetID, index uint64, length int64, version uint64) replica {
		return replica{
			t, chunkmeta.Info{
				ID: chunkmeta.ID{Ino: 5, Index: index}, Version: version, Length: length,
				Bytes: (length + 4095) &^ 4095,
			},
		}
	}
	a1, a2, b1, b2 := chunk(1, 0, size, 7), chunk(2, 0, size, 7), chunk(1, 1, 5000, 9), chunk(2, 1, 5000, 9)
	for _, tt := range []struct {
		name   string
		file   *state.InodeInfo
		chunks []replica
		want   []string
	}{
		{"consistent", file(nil), []replica{a1, b1, a2, b2}, nil},
		{"no such file", nil, []replica{a1, a2}, []string{faultOrphan}},
		{"nothing at all", nil, nil, nil},
		{"being written", file(func(a *posix.Attr) { a.Writing = true }), []replica{a1}, nil},
		{"removed", file(func(a *posix.Attr) { a.Nlink = 0 }), []replica{a1}, nil},
		{
			"shorter than its data", file(func(a *posix.Attr) { a.Size = size }),
			[]replica{a1, b1, a2, b2},
			[]string{faultPastEOF},
		},
		{"missing replica", file(nil), []replica{a1, b1, a2}, []string{faultReplica}},
		{"stale replica", file(nil), []replica{a1, b1, a2, chunk(2, 1, 5000, 8)}, []string{faultReplica}},
		{"short replica", file(nil), []replica{a1, b1, a2, chunk(2, 1, 4096, 9)}, []string{faultReplica}},
		{"replica outside the chain", file(nil), []replica{a1, b1, a2, b2, chunk(3, 1, 9000, 10)}, nil},
		{"without a chunk", file(nil), []replica{a1, a2}, []string{faultMissing}},
		{"without any chunks", file(nil), nil, []string{faultMissing}},
		{"released", file(func(a *posix.Attr) { a.Released = true }), []replica{chunk(1, 0, 0, 7)}, nil},
		{
			"released with data", file(func(a *posix.Attr) { a.Released = true }),
			[]replica{a1, a2},
			[]string{faultPastEOF},
		},
		{"with a hole", file(func(a *posix.Attr) { a.Blocks = size / 512 }), []replica{a1, a2}, nil},
		{"empty", file(func(a *posix.Attr) { a.Size, a.Blocks = 0, 0 }), []replica{chunk(1, 0, 0, 7)}, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var got []string
			for _, f := range checkFile(m, tt.file, slices.Clone(tt.chunks)) {
				got = append(got, f.kind)
			}
			if !slices.Equal(got, tt.want) {
				t.Errorf("got %q, want %q", got, tt.want)
			}
		})
	}
}
