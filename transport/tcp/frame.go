package tcp

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/benchfs/benchfs/transport"
)

// A frame consists of a prefix, the head, an optional body and, if negotiated, the body's CRC-32C.
// The checksum is a trailer so that the sender needs only one pass over the body. The prefix holds
// the head length, the body length, and the CRC-32C of both lengths and the head. Integers are
// 32-bit little-endian.
const (
	prefixBytes  = 12
	trailerBytes = 4
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendHead appends the prefix and the head of a frame whose body has n bytes.
func appendHead(b, head []byte, n int) []byte {
	at := len(b)
	b = binary.LittleEndian.AppendUint32(b, uint32(len(head)))
	b = binary.LittleEndian.AppendUint32(b, uint32(n))
	b = binary.LittleEndian.AppendUint32(b, headChecksum(b[at:at+8], head))
	return append(b, head...)
}

// appendFrame appends a whole frame.
func appendFrame(b, head []byte, body [][]byte, n int, checksums bool) []byte {
	b = appendHead(b, head, n)
	if n == 0 {
		return b
	}
	at := len(b)
	for _, p := range body {
		b = append(b, p...)
	}
	if !checksums {
		return b
	}
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b[at:], castagnoli))
}

func headChecksum(lengths, head []byte) uint32 {
	return crc32.Update(crc32.Checksum(lengths, castagnoli), castagnoli, head)
}

// parsePrefix returns a frame's head and body lengths, or ErrTooLong if either exceeds its limit.
func parsePrefix(b []byte) (head, body int, err error) {
	h := binary.LittleEndian.Uint32(b)
	n := binary.LittleEndian.Uint32(b[4:])
	if h > transport.MaxHead || n > transport.MaxBody {
		return 0, 0, fmt.Errorf("%w: head of %d bytes, body of %d", transport.ErrTooLong, h, n)
	}
	return int(h), int(n), nil
}

// checkHead verifies a frame's prefix and head.
func checkHead(prefix, head []byte) error {
	if headChecksum(prefix[:8], head) != binary.LittleEndian.Uint32(prefix[8:]) {
		return fmt.Errorf("%w: checksum mismatch in %d-byte frame head", transport.ErrProtocol, len(head))
	}
	return nil
}

// checkBody verifies a body's checksum against the trailer.
func checkBody(sum uint32, trailer []byte) error {
	if sum != binary.LittleEndian.Uint32(trailer) {
		return fmt.Errorf("%w: checksum mismatch in frame body", transport.ErrProtocol)
	}
	return nil
}
