package fusedev

import (
	"sync"
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// Opcodes from <linux/fuse.h>, which go-fuse does not export.
const (
	opForget      = 2
	opRead        = 15
	opWrite       = 16
	opRelease     = 18
	opGetXattr    = 22
	opListXattr   = 23
	opReadDir     = 28
	opReleaseDir  = 29
	opInterrupt   = 36
	opIoctl       = 39
	opNotifyReply = 41
	opBatchForget = 42
	opReadDirPlus = 44
)

const (
	outHeaderBytes = int(unsafe.Sizeof(fuse.OutHeader{}))
	smallBodyBytes = 4096 // holds any response of a fixed size, and a symlink's target
)

// neverWaits reports whether a request's handler must not wait for I/O, so that its worker can keep counting as a
// reader. The kernel sends these requests in the background. The application's next request overlaps with them, and
// would otherwise start a second thread.
func neverWaits(op uint32) bool {
	return op == opForget || op == opBatchForget || op == opRelease || op == opReleaseDir
}

// isWriteback reports whether a request writes mapped pages.
func isWriteback(request []byte) bool {
	in := decode[fuse.WriteIn](request)
	return in.Opcode == opWrite && in.WriteFlags&fuse.WRITE_CACHE != 0
}

// maxBodyBytes returns how much can follow the header of the response.
func maxBodyBytes(op uint32, request []byte) int {
	switch op {
	case opRead, opReadDir, opReadDirPlus:
		return int(decode[fuse.ReadIn](request).Size)
	case opGetXattr, opListXattr:
		return max(int(decode[fuse.GetXAttrIn](request).Size), smallBodyBytes)
	case opIoctl:
		return int(decode[fuse.IoctlIn](request).OutSize) + smallBodyBytes
	}
	return smallBodyBytes
}

// inputPool holds buffers with room for any request. A sync.Pool would allocate one for each P, again and again.
type inputPool struct {
	maxWrite int
	maxFree  int
	mu       sync.Mutex
	free     [][]byte
}

func (p *inputPool) get() (buf []byte) {
	p.mu.Lock()
	if last := len(p.free) - 1; last >= 0 {
		buf = p.free[last]
		p.free = p.free[:last]
		p.mu.Unlock()
		return buf
	}
	p.mu.Unlock()

	// The buffer starts just before a page boundary, so that the data after a write's header is aligned, which
	// makes it faster to copy.
	const page = 4096
	return make([]byte, p.maxWrite+2*page)[page-unsafe.Sizeof(fuse.WriteIn{}):]
}

func (p *inputPool) put(buf []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.free) < p.maxFree {
		p.free = append(p.free, buf)
	}
}

func bytesOf[T any](message *T) []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(message)), unsafe.Sizeof(*message))
}

// encode returns a struct of the protocol as the kernel lays it out.
func encode[T any](message T) []byte { return bytesOf(&message) }

// decode reverses encode. Fields that an older kernel does not send are zero.
func decode[T any](b []byte) (message T) {
	copy(bytesOf(&message), b)
	return message
}

func encodeError(request uint64, status fuse.Status) []byte {
	return encode(fuse.OutHeader{Length: uint32(outHeaderBytes), Status: -int32(status), Unique: request})
}
