// Package sectorsum computes the CRC-32C of each sector in a buffer.
//
// The CPU's CRC instruction needs several independent streams to run at full speed. hash/crc32 takes three from within
// the sector, which are too short for the hardware prefetcher. That matters here, since data from a disk is in no CPU
// cache. This package works on four distant sectors at once instead, so that each stream runs through a quarter of the
// buffer. On an AMD EPYC of family 25, BenchmarkUncached takes 0.05 s per GiB instead of 0.15. The difference is a
// tenth of the CPU time of a local sequential read.
package sectorsum

import (
	"hash/crc32"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

const sectorBytes = chunkmeta.SectorBytes

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Append appends the checksum of each whole sector of data to sums.
func Append(sums []uint32, data []byte) []uint32 {
	count := len(data) / sectorBytes
	sums = append(sums, make([]uint32, count)...)
	added := sums[len(sums)-count:]
	for i := sumInterleaved(added, data); i < count; i++ {
		added[i] = crc32.Checksum(data[i*sectorBytes:][:sectorBytes], castagnoli)
	}
	return sums
}
