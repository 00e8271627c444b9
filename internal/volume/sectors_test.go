package volume

import (
	"testing"

	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

func TestCreditCoversSectorsOfAppends(t *testing.T) {
	const sector = chunkio.SectorBytes
	roundUp := func(n int64) int64 { return (n + sector - 1) / sector * sector }
	for _, record := range []int64{1, 100, sector - 1, sector, sector + 1} {
		var size, credit int64
		for ; size < 10*sector; size += record {
			off, end := coverSectors(size, size+record, size)
			if allocated := roundUp(size+record) - roundUp(size); end-off < allocated {
				t.Fatalf("%d bytes at %d take credit for %d, and allocate %d", record, size, end-off, allocated)
			}
			credit += end - off
		}
		if credit > 2*roundUp(size) {
			t.Errorf("%d bytes in records of %d take credit for %d", size, record, credit)
		}
	}
}
