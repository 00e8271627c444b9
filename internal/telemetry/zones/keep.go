package zones

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/vfs"
)

// What is kept on disk: magic, CRC-32C of the rest, and the zones one after the other. A zone whose numbers mean something else by now begins anew.
const magic = "BFSZONE1"

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Save writes all numbers to a file, in place of what is there.
func (s *Set) Save(fsys vfs.FS, name string) error {
	var all []kept
	for _, g := range s.list("") {
		for _, z := range g.list() {
			z.lastUsed() // so it is never further off than the time between two saves
			all = append(all, kept{g.key(), z.name, append(z.Numbers(), z.accepted.Load(), z.refused.Load())})
		}
	}
	for _, z := range s.cacheList() {
		n := z.numbers()
		all = append(all, kept{Caches, z.name, n[:]})
	}
	c := codec.NewEncoder(nil)
	codec.Messages(c, &all)
	b := binary.LittleEndian.AppendUint32([]byte(magic), crc32.Checksum(c.Bytes(), castagnoli))
	return vfs.WriteFile(fsys, name, append(b, c.Bytes()...), 0o640)
}

// Load adds the numbers of a file that [Set.Save] wrote. Without one there is nothing to add.
func (s *Set) Load(fsys vfs.FS, name string) error {
	b, err := vfs.ReadFile(fsys, name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	head := len(magic) + 4
	if len(b) < head || string(b[:len(magic)]) != magic || crc32.Checksum(b[head:], castagnoli) != binary.LittleEndian.Uint32(b[len(magic):]) {
		return fmt.Errorf("%s: damaged, or of another version", name)
	}
	var all []kept
	c := codec.NewDecoder(b[head:])
	if codec.Messages(c, &all); c.Finish() != nil {
		return fmt.Errorf("%s: %w", name, c.Err())
	}
	for i := range all {
		if all[i].group == Caches {
			if c := s.cache(all[i].name); c != nil && len(all[i].numbers) == len(c.more) {
				c.restored = CacheNumbers(all[i].numbers)
			}
			continue
		}
		z, n := s.Zone(all[i].group, all[i].name), all[i].numbers
		if l := len(n) - 2; l > 0 && z.Counts.Tell(n[:l]) {
			z.restored.Store(new(n[:l]))
			z.accepted.Add(n[l])
			z.refused.Add(n[l+1])
		}
	}
	return nil
}
