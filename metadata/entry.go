package metadata

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// A log entry holds the commands that waited when it was proposed: a head of fixed size, and the commands one behind the
// other. Its checksum is made by the leader and compared before the commands are applied, so it covers network and disk.
const (
	headSum   = 0  // uint32, CRC-32C of all that follows
	headCount = 4  // uint32, commands; 0 = the entry founds the cluster
	headNow   = 8  // int64, the leader's time for all of them
	headBytes = 16 // integers are little-endian
)

// seal completes the head of a log entry.
func seal(entry []byte, count int, now posix.Time) {
	binary.LittleEndian.PutUint32(entry[headCount:], uint32(count))
	binary.LittleEndian.PutUint64(entry[headNow:], uint64(now))
	binary.LittleEndian.PutUint32(entry[headSum:], crc32.Checksum(entry[headCount:], castagnoli))
}

// unseal checks a log entry.
func unseal(entry []byte) (count int, now posix.Time, body []byte, err error) {
	if len(entry) < headBytes || binary.LittleEndian.Uint32(entry[headSum:]) != crc32.Checksum(entry[headCount:], castagnoli) {
		return 0, 0, nil, fmt.Errorf("log entry: %w", ErrDamaged)
	}
	count = int(binary.LittleEndian.Uint32(entry[headCount:]))
	now = posix.Time(binary.LittleEndian.Uint64(entry[headNow:]))
	return count, now, entry[headBytes:], nil
}

// founding is the first entry of a cluster's log.
type founding struct {
	Cluster   string           // the cluster's id
	Layout    placement.Layout // of files for which nobody chooses one
	Ephemeral bool             // nothing waits for the disks
}

// codeFounding codes f and what follows it. Ephemeral is the last field, and only there when it is set: so older formats are the same.
func codeFounding(c *codec.Coder, f *founding, rest func()) {
	c.String(&f.Cluster)
	f.Layout.Code(c)
	rest()
	if c.Decoding() && len(c.Bytes()) > 0 || !c.Decoding() && f.Ephemeral {
		c.Bool(&f.Ephemeral)
	}
}

// Code implements [codec.Message].
func (f *founding) Code(c *codec.Coder) { codeFounding(c, f, func() {}) }
