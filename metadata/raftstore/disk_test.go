package raftstore

import (
	"errors"
	"syscall"
	"testing"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
)

// A second sync would succeed without the pages that the first has dropped.
func TestSyncOnFullDiskIsNotRetried(t *testing.T) {
	faults := faultfs.New(memfs.New())
	s, err := Open(Config{Dir: "/meta", FS: faults, Log: zap.NewNop(), SegmentBytes: 4096, OnFail: func(error) {}})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	faults.Inject(faultfs.Fault{Op: faultfs.Sync, Name: segmentSuffix, Times: 1, Err: syscall.ENOSPC})
	if err := s.StoreLog(&raft.Log{Index: 1, Term: 1}); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("StoreLog = %v, want ENOSPC", err)
	}
}
