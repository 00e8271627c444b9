package sectorsum

import "golang.org/x/sys/cpu"

// sumInterleaved fills a prefix of sums, which has an element for each sector of data, and returns its length.
func sumInterleaved(sums []uint32, data []byte) int {
	if !cpu.X86.HasSSE42 {
		return 0
	}
	quarter := len(sums) / 4
	for i := range quarter {
		sums[i], sums[quarter+i], sums[2*quarter+i], sums[3*quarter+i] = sumFour(
			&data[i*sectorBytes], quarter*sectorBytes)
	}
	return 4 * quarter
}

// sumFour returns the checksums of four sectors whose starts are stride bytes apart.
//
//go:noescape
func sumFour(first *byte, stride int) (a, b, c, d uint32)
