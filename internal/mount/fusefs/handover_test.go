package fusefs

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/gob"
	"fmt"
	"os"
	"reflect"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/golden"
)

// notHandedOver lists the fields that a successor does not need, or that are zero in a paused mount.
var notHandedOver = []string{
	"attrState.accessPending", "attrState.accessTID", "attrState.lentAt", "pageState.grewAt", "pageState.nextSize",
	"pageState.writersAfter", "pageState.readersAfter", "pageState.repeatBefore", "pageState.notifyAfter",
	"appendQueue.waiting", "appendQueue.busy", "dirStream.handle",
}

// TestHandOverFormat decodes a stored state. That finds renamed fields, and new ones that a hand-over would lose.
func TestHandOverFormat(t *testing.T) {
	var want, got mountState
	golden.Fill(&want, notHandedOver...)
	var encoded bytes.Buffer
	if err := gob.NewEncoder(&encoded).Encode(&want); err != nil {
		t.Fatal(err)
	}
	stored := golden.Read(t, fmt.Sprintf("testdata/handover-%d.gob", handOverVersion), encoded.Bytes)
	if err := gob.NewDecoder(bytes.NewReader(stored)).Decode(&got); err != nil || !reflect.DeepEqual(&got, &want) {
		t.Errorf("decoded\n%+v, %v, want\n%+v", got, err, want)
	}
}

// gatedFS holds each statfs until it receives from gate.
type gatedFS struct {
	fuse.RawFileSystem
	entered, gate chan struct{}
}

func (g gatedFS) StatFs(<-chan struct{}, *fuse.InHeader, *fuse.StatfsOut) fuse.Status {
	g.entered <- struct{}{}
	<-g.gate
	return fuse.OK
}

// TestRequestLoop checks what requestLoop assumes about go-fuse. A socket stands in for the kernel.
func TestRequestLoop(t *testing.T) {
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET, 0)
	if err != nil {
		t.Fatal(err)
	}
	kernel := os.NewFile(uintptr(ends[1]), "kernel")
	defer kernel.Close()
	send := func(message any) {
		if _, err := kernel.Write(encodeRaw(message)); err != nil {
			t.Fatal(err)
		}
	}
	expectResponse := func(id uint64) {
		b := make([]byte, 256)
		if _, err := kernel.Read(b); err != nil || binary.NativeEndian.Uint64(b[8:]) != id {
			t.Fatalf("response % x, %v, want one to request %d", b[:16], err, id)
		}
	}
	const opStatFS, opInit = 17, 26
	send(fuse.InitIn{InHeader: fuse.InHeader{Opcode: opInit, Unique: 2}, Major: 7, Minor: 31})
	fs := gatedFS{fuse.NewDefaultRawFileSystem(), make(chan struct{}), make(chan struct{})}
	waiters := newLockWaiters(fs)
	server, err := fuse.NewServer(waiters, fmt.Sprint("/dev/fd/", ends[0]),
		&fuse.MountOptions{Logger: zap.NewStdLog(zap.NewNop())})
	if err != nil {
		t.Fatal(err)
	}
	expectResponse(2)
	loop, err := newRequestLoop(server, ends[0], waiters)
	if err != nil {
		t.Fatal(err)
	}
	loop.start()
	send(fuse.InHeader{Opcode: opStatFS, Unique: 4})
	<-fs.entered
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if _, err := loop.pause(ctx); err == nil {
		t.Fatal("paused during a request")
	}
	fs.gate <- struct{}{}
	resume, err := loop.pause(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	expectResponse(4)
	send(fuse.InHeader{Opcode: opStatFS, Unique: 6})
	select {
	case <-fs.entered:
		t.Fatal("read a request during a pause")
	case <-time.After(20 * time.Millisecond):
	}
	resume()
	<-fs.entered
	close(fs.gate)
	expectResponse(6)
}
