package zones

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/vfs"
)

// The file consists of magic, a CRC-32C of the remainder, and the encoded zones. A zone saved with
// a different counter layout restarts from zero.
const magic = "BFSZONE1"

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Save atomically replaces the named file with the current counters.
func (s *Set) Save(fsys vfs.FS, name string) error {
	var all []savedZone
	for _, g := range s.listGroups() {
		for _, z := range g.list() {
			z.lastUsed() // refresh the timestamp, bounding its error by the save interval
			all = append(all, savedZone{g.key, z.name, append(z.Snapshot(), z.accepted.Load(), z.refused.Load())})
		}
	}
	for _, z := range s.listCaches() {
		n := z.stats()
		all = append(all, savedZone{Caches, z.name, n[:]})
	}
	c := codec.NewEncoder(nil)
	codec.Messages(c, &all)
	b := binary.LittleEndian.AppendUint32([]byte(magic), crc32.Checksum(c.Bytes(), castagnoli))
	return vfs.WriteFile(fsys, name, append(b, c.Bytes()...), 0o640)
}

// Load adds the counters saved by [Set.Save]. A missing file is not an error.
func (s *Set) Load(fsys vfs.FS, name string) error {
	b, err := vfs.ReadFile(fsys, name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}

	// Verify and decode the whole file first, so that a bad one changes nothing.
	head := len(magic) + 4
	if len(b) < head || string(b[:len(magic)]) != magic ||
		crc32.Checksum(b[head:], castagnoli) != binary.LittleEndian.Uint32(b[len(magic):]) {
		return fmt.Errorf("%s: corrupt file or unsupported version", name)
	}
	var all []savedZone
	c := codec.NewDecoder(b[head:])
	codec.Messages(c, &all)
	if c.Finish() != nil {
		return fmt.Errorf("%s: %w", name, c.Err())
	}

	// A zone with another number of counters has another layout, and starts from zero. What is restored is also
	// kept separately, since the JSON status includes it but the metrics must not; see Zone.sinceStart.
	for i := range all {
		if all[i].group == Caches {
			if c := s.cache(all[i].name); c != nil && len(all[i].values) == len(c.adjustment) {
				c.restored = CacheStats(all[i].values)
			}
			continue
		}
		z := s.Zone(all[i].group, all[i].name)
		n := all[i].values

		// The last two values are the accepted and the refused connections. Zone.Merge is bypassed, because it
		// would take the old totals for new traffic, add a latency sample and mark the zone as just used.
		if l := len(n) - 2; l > 0 && z.Counters.Merge(n[:l]) {
			z.restored.Store(new(n[:l]))
			z.accepted.Add(n[l])
			z.refused.Add(n[l+1])
		}
	}
	return nil
}
