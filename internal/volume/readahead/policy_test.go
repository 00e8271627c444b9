package readahead

import (
	"math/rand/v2"
	"slices"
	"testing"
)

// smallHost has the least limits that memory does not reduce further.
var smallHost = ChooseLimits(2, 16<<30)

// split returns the reads of n bytes at off in steps of size.
func split(off, n, size int64) (reads []extent) {
	for end := off + n; off < end; off += size {
		reads = append(reads, extent{off, min(off+size, end)})
	}
	return reads
}

// interleave merges the reads of several readers in short bursts.
func interleave(r *rand.Rand, count int64, reader func(i int64) []extent) (reads []extent) {
	var readers [][]extent
	for i := range count {
		readers = append(readers, reader(i))
	}
	for len(readers) > 0 {
		for _, i := range r.Perm(len(readers)) {
			n := min(1+r.IntN(3), len(readers[i]))
			reads = append(reads, readers[i][:n]...)
			readers[i] = readers[i][n:]
		}
		readers = slices.DeleteFunc(readers, func(left []extent) bool { return len(left) == 0 })
	}
	return reads
}

// throughPageCache drops the reads that repeat an earlier one.
func throughPageCache(reads []extent) []extent {
	cached := map[extent]bool{}
	return slices.DeleteFunc(reads, func(e extent) bool {
		hit := cached[e]
		cached[e] = true
		return hit
	})
}

// mapTensors returns the page reads for tensors of 8 MiB in shuffled order. The kernel reads past both ends of each.
func mapTensors(r *rand.Rand, fileBytes int64) (reads []extent) {
	for _, i := range r.Perm(int(fileBytes / (8 * mib))) {
		off := max(int64(i)*8*mib-request, 0)
		reads = append(reads, split(off, min(8*mib+2*request, fileBytes-off), request)...)
	}
	return throughPageCache(reads)
}

type pattern func(r *rand.Rand, fileBytes int64) []extent

// records reads from least to most bytes at random offsets, in steps of size.
func records(least, most, size int64) pattern {
	return func(r *rand.Rand, fileBytes int64) (reads []extent) {
		for range 200 {
			n := least + r.Int64N((most-least)/page+1)*page
			reads = append(reads, split(r.Int64N((fileBytes-n)/page)*page, n, size)...)
		}
		return reads
	}
}

func sequential(size int64) pattern {
	return func(_ *rand.Rand, fileBytes int64) []extent { return split(0, fileBytes, size) }
}

func ranks(each pattern) pattern {
	return func(r *rand.Rand, fileBytes int64) []extent {
		return interleave(r, 8, func(int64) []extent { return each(r, fileBytes) })
	}
}

// simulate returns the bytes and requests that reads cause, and checks the policy's invariants.
func simulate(t *testing.T, l Limits, fileBytes int64, reads []extent) (fetched, requests int64) {
	var p policy
	b := budget{Limits: l, fileBytes: fileBytes, chunkBytes: 4 * mib, share: l.PoolBytes, free: l.PoolBytes}
	for _, read := range reads {
		off := read.off
		for block, ok := p.findBlock(off); ok && off < read.end; block, ok = p.findBlock(off) {
			off = block.end
		}
		if off < read.end {
			fetched += read.end - off
			requests++
		}
		p.record(read, l)
		for _, block := range p.plan(b) {
			fetched += block.length()
			requests++
			b.free -= block.bufferBytes()
			first := p.blocks[slices.IndexFunc(p.blocks, block.overlaps)]
			spansChunks := block.off/b.chunkBytes != (block.end-1)/b.chunkBytes
			if first != block || spansChunks || block.end > fileBytes || b.free < 0 {
				t.Fatalf("planned %v among %v, which leaves %d bytes", block, p.blocks, b.free)
			}
		}
		for _, block := range p.evict(l) {
			b.free += block.bufferBytes()
		}
		for _, block := range p.blocks {
			if !slices.ContainsFunc(p.streams, func(s stream) bool { return s.wanted().overlaps(block) }) {
				t.Fatalf("no stream wants %v after the read of %v", block, read)
			}
		}
	}
	return fetched, requests
}

// A block that no stream has ever wanted cannot arise otherwise. Here it reveals a search of all blocks and streams.
func TestEvictionExaminesOnlyWhatWasLeft(t *testing.T) {
	passed := extent{request, 2 * request}
	p := policy{blocks: []extent{passed, {8 * mib, 9 * mib}}}
	p.record(extent{0, request}, smallHost)
	p.streams[0].prefetched = passed.end
	p.record(passed, smallHost)
	if got := p.evict(smallHost); !slices.Equal(got, []extent{passed}) {
		t.Errorf("evicted %v, want only %v", got, passed)
	}
}

func TestPatterns(t *testing.T) {
	const gib, huge = 1 << 30, 1 << 40
	for _, tt := range []struct {
		name            string
		fileBytes       int64
		bytes, requests float64 // at most, as a multiple of what the reads would cause by themselves
		generate        pattern
	}{
		{"sequential", gib, 1, 0.04, sequential(request)},
		{"sequential pages", 32 * mib, 1, 0.01, sequential(page)},
		{"sequential direct", gib, 1, 0.26, sequential(mib)},
		{"ranks without a page cache", 256 * mib, 0.25, 0.03, ranks(sequential(request))},
		{"reordered", gib, 1.01, 0.04, func(r *rand.Rand, size int64) []extent {
			reads := split(0, size, request)
			for group := range slices.Chunk(reads, maxReorder) {
				r.Shuffle(len(group), func(i, j int) { group[i], group[j] = group[j], group[i] })
			}
			return reads
		}},
		{"slices", gib, 1.01, 0.2, func(r *rand.Rand, size int64) []extent {
			return interleave(r, 8, func(i int64) []extent { return split(i*size/8, size/8, request) })
		}},
		{"tensors of a small file", 160 * mib, 1.05, 0.3, mapTensors},
		{"tensors of a large file", 2 * gib, 1.1, 0.2, mapTensors},
		{"ranks with their own tensors", 2 * gib, 1.1, 0.3, func(r *rand.Rand, size int64) []extent {
			return throughPageCache(ranks(mapTensors)(r, size))
		}},
		{"random pages", 64 * mib, 1.01, 1.01, ranks(records(page, page, page))},
		{"random requests", 256 * mib, 1.05, 1.05, ranks(records(request, request, request))},
		{"random megabytes", huge, 1.01, 0.6, records(mib, mib, request)},
		{"random megabytes of a small file", 256 * mib, 1.1, 1, records(mib, mib, request)},
		{"random direct megabytes", 256 * mib, 1.1, 1.25, ranks(records(mib, mib, mib))},
		{"random direct", huge, 1.01, 1, records(4*mib, 4*mib, mib)},
		{"random sizes", huge, 1.25, 0.7, records(page, 8*mib, request)},
		{"strided", gib, 1, 1, func(_ *rand.Rand, size int64) []extent {
			return slices.DeleteFunc(split(0, size, request), func(e extent) bool { return e.off/request%2 == 1 })
		}},
		{"strided megabytes", gib, 1.01, 0.6, func(_ *rand.Rand, size int64) []extent {
			return slices.DeleteFunc(split(0, size, request), func(e extent) bool { return e.off/mib%3 != 0 })
		}},
		{"backward", 256 * mib, 1.05, 1.05, func(_ *rand.Rand, size int64) []extent {
			reads := split(0, size, request)
			slices.Reverse(reads)
			return reads
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			for seed := range uint64(4) {
				reads := tt.generate(rand.New(rand.NewPCG(seed, 0)), tt.fileBytes)
				var asked int64
				for _, read := range reads {
					asked += read.length()
				}
				limits := []Limits{smallHost, ChooseLimits(100, 1<<40)}[seed%2]
				fetched, sent := simulate(t, limits, tt.fileBytes, reads)
				bytes := float64(fetched) / float64(asked)
				requests := float64(sent) / float64(len(reads))
				t.Logf("seed %d: %.3f of the bytes, %.3f of the requests", seed, bytes, requests)
				if bytes > tt.bytes || requests > tt.requests {
					t.Errorf("want at most %v and %v", tt.bytes, tt.requests)
				}
			}
		})
	}
}
