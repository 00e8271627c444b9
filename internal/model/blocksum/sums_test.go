package blocksum

import (
	"maps"
	"testing"

	"pgregory.net/rapid"
)

func TestSumIgnoresOnlyTrailingZeros(t *testing.T) {
	block := make([]byte, 10000)
	if got := Sum(block); got != 0 {
		t.Errorf("Sum(zeros) = %d, want 0", got)
	}
	block[5] = 1
	if Sum(block) != Sum(block[:6]) || Sum(block) == Sum(block[1:]) {
		t.Error("the checksum depends on trailing zeros, or not on leading ones")
	}
}

func TestPatchEqualsRecomputation(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		blocks := rapid.MapOf(rapid.Int64Range(0, 11), rapid.Uint32Range(0, 3))
		old := Blocks(blocks.Draw(t, "old"))
		changed := Blocks(blocks.Draw(t, "changed"))
		size := rapid.Int64Range(0, 12).Draw(t, "blocks") * BlockBytes

		var parts []Part
		for i := range size / BlockBytes {
			if sum, ok := changed[i]; ok {
				within := rapid.SampledFrom([]int64{0, BlockBytes - 1}).Draw(t, "offset")
				parts = append(parts, Part{Off: i*BlockBytes + within, Len: 1, Sums: Blocks{i: sum}.Encode(size)})
			}
		}
		got := old.Encode(12*BlockBytes).Patch(size, parts)

		maps.Copy(old, changed)
		if want := old.Encode(size); got != want {
			t.Fatalf("Patch = %x, want %x", got, want)
		}
		for off := int64(1); off < size; off += BlockBytes {
			version, narrow := SplitVersion(NarrowVersion(JoinVersion("v", got), off))
			if want := old[off/BlockBytes]; version != "v" || narrow.Find(off) != want {
				t.Fatalf("at %d: version %q and sum %d, want v and %d", off, version, narrow.Find(off), want)
			}
		}
	})
}

func TestMalformedSumsAreSafe(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := Sums(rapid.SliceOf(rapid.Byte()).Draw(t, "bytes"))
		s.Patch(s.Size(), nil).Find(rapid.Int64().Draw(t, "offset"))
	})
}
