//go:build !amd64

package sectorsum

// sumInterleaved leaves all sectors to hash/crc32.
func sumInterleaved([]uint32, []byte) int { return 0 }
