package fusedev

import (
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// Opcodes from <linux/fuse.h>, which go-fuse does not export.
const (
	opForget      = 2
	opRead        = 15
	opRelease     = 18
	opGetXattr    = 22
	opListXattr   = 23
	opReadDir     = 28
	opReleaseDir  = 29
	opInterrupt   = 36
	opIoctl       = 39
	opBatchForget = 42
	opReadDirPlus = 44
)

const (
	outHeaderBytes = int(unsafe.Sizeof(fuse.OutHeader{}))
	smallBodyBytes = 4096 // holds any response of a fixed size, and a symlink's target
)

// neverWaits reports whether the handler of a request must do without I/O. The kernel sends these in the background,
// so their caller's next request would otherwise need a second thread.
func neverWaits(op uint32) bool {
	return op == opForget || op == opBatchForget || op == opRelease || op == opReleaseDir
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

// newInputBuffer returns room for any request. The data of a write starts on a page, which makes it faster to copy.
func newInputBuffer(maxWrite int) []byte {
	const page = 4096
	return make([]byte, maxWrite+2*page)[page-unsafe.Sizeof(fuse.WriteIn{}):]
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
