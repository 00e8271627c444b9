package fusedev

import (
	"syscall"
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/memstore"
)

// A connection can outlive its server, but the kernel does not repeat the requests that a dead one has read. So each
// worker reads the start of its requests straight into a record, and there is no moment at which a kill could lose one.

// headBytes is the recorded part of a request. It covers the flags of a write or create.
const headBytes = int(unsafe.Sizeof(fuse.WriteIn{}))

const errStale = fuse.Status(syscall.ESTALE)

// addHead returns a new record for the start of requests, which is 0 without a table.
func addHead(requests *memstore.Table) memstore.Ref {
	return requests.Add(string(make([]byte, headBytes)))
}

// isListing reports whether a request reads a directory. Its record then has all of it.
func isListing(request []byte) bool {
	op := decode[fuse.InHeader](request).Opcode
	return op == opReadDir || op == opReadDirPlus
}

// serveInherited is like serve for the request that an earlier server has left in the worker's record, if any.
func (s *Server) serveInherited(w *worker) (isReader bool) {
	if !isListing(w.head) {
		return true
	}
	defer clear(w.head)
	return s.serve(w, w.small[:copy(w.small[:], w.head)])
}

// StaleFiles decides about the files that an earlier server has given to the kernel.
type StaleFiles interface {
	// IsStale reports whether a node is one of them. Its requests do not reach the file system, except for FORGET.
	IsStale(node uint64) bool
	// DropPages precedes the refusal to write back a mapping of such a node. It may block.
	DropPages(node uint64)
	// RefuseWrite precedes the refusal of any other write.
	RefuseWrite(node uint64)
	// HasLosses reports whether closing them must fail.
	HasLosses() bool
}

// refuse returns the response to a request for a stale file. After ESTALE, the kernel looks the path up again.
func (s *Server) refuse(h *fuse.InHeader, request []byte) fuse.Status {
	if isWriteBack(request) {
		s.Stale.DropPages(h.NodeId)
	} else if h.Opcode == opWrite {
		s.Stale.RefuseWrite(h.NodeId)
	}
	if h.Opcode == opFlush && !s.Stale.HasLosses() {
		return fuse.OK
	}
	return errStale
}

func isWriteBack(request []byte) bool {
	in := decode[fuse.WriteIn](request)
	return in.Opcode == opWrite && in.WriteFlags&fuse.WRITE_CACHE != 0
}

// Orphans are the requests on a connection whose server has been killed.
type Orphans struct {
	FD          int               // of the device, which is nonblocking
	MaxWrite    int               // bytes
	Requests    *memstore.Table   // see [Server].Requests
	DropPages   func(node uint64) // see [StaleFiles]
	RefuseWrite func(node uint64) // likewise
}

// FailRead fails the requests that the server has read. If its last thread has ended, none can be reading one any more,
// and the records are deleted. Listings are then left to the next server, because glob(3) and the like take an error
// for the end of the directory.
func (o Orphans) FailRead(hasEnded bool) {
	for _, r := range o.Requests.List() {
		if hasEnded && isListing([]byte(r.Text)) {
			continue
		}
		o.fail([]byte(r.Text))
		if hasEnded {
			o.Requests.Delete(r.Ref)
		}
	}
}

// FailUnread fails requests that would otherwise wait for the next server.
func (o Orphans) FailUnread() {
	// The limit is arbitrary. Without one, programs that retry at once could keep this from returning.
	const maxRequests = 1024
	record := addHead(o.Requests)
	defer o.Requests.Delete(record)
	head := o.Requests.EditText(record)
	buf := (&inputPool{maxWrite: o.MaxWrite}).get()
	for range maxRequests {
		if _, err := readRequest(o.FD, head, buf); err != nil {
			return
		}
		o.fail(buf)
	}
}

func (o Orphans) fail(request []byte) {
	h := decode[fuse.InHeader](request)
	if h.Unique == 0 {
		return // the worker was idle
	}
	if isWriteBack(request) {
		o.DropPages(h.NodeId)
	} else if h.Opcode == opWrite {
		o.RefuseWrite(h.NodeId)
	}

	// ESTALE makes the kernel repeat a call with a path, which then waits for the next server. That is not safe for a
	// change which may have been made.
	status := fuse.EIO
	switch h.Opcode {
	case opLookup, opGetAttr, opStatx, opReadlink, opOpen, opOpenDir, opGetXattr, opListXattr, opStatFS:
		status = errStale
	case opCreate:
		if decode[fuse.CreateIn](request).Flags&unix.O_EXCL == 0 {
			status = errStale
		}
	}
	_, _ = unix.Write(o.FD, encodeError(h.Unique, status)) // fails if the request has had its response, or needs none
}
