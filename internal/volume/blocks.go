package volume

import (
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

// blockCounter derives a file's block count from this client's writes. That is possible for the sole
// writer of a file that had no holes, which spares the leader a query of the targets.
type blockCounter struct {
	allocated chunkio.Spans // in sectors
	sectors   int64         // in allocated
	exclusive bool          // no other client may write
	unknown   bool          // only the targets can tell the count
}

func newBlockCounter(l placement.Layout, g command.Grant) blockCounter {
	c := blockCounter{exclusive: g.Exclusive, unknown: !g.Dense || l.ChunkBytes%chunkio.SectorBytes != 0}
	c.sectors = c.allocated.Add(0, chunkio.CountSectors(g.Size))
	return c
}

// add records a change of the bytes [off, end), which is a plain write unless sparse is set.
func (c *blockCounter) add(off, end int64, sparse bool) {
	if c.unknown = c.unknown || sparse; c.unknown || off == end {
		return
	}
	added := c.allocated.Add(off/chunkio.SectorBytes, chunkio.CountSectors(end))
	c.sectors += added
	c.unknown = len(c.allocated) > maxSpans || added > 0 && !c.exclusive
}

// total returns the value of [command.WriteReport].Blocks.
func (c *blockCounter) total() int64 {
	switch {
	case c.unknown:
		return -1
	case c.exclusive:
		return c.sectors * (chunkio.SectorBytes / 512)
	}
	return 0
}

const maxSpans = 64 // more fragmented files get their block count from the targets
