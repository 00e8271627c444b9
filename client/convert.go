package client

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// SetReplicas changes the replication factor of existing regular files, which the caller must own. They
// keep their inodes, attributes and contents, and remain usable meanwhile. Many files per call are much
// faster than one. progress, if not nil, receives the number of bytes processed so far.
//
// failures is parallel to inos. A failure leaves its file unchanged, and wraps EBUSY if the file is or
// gets opened for writing. err wraps EAGAIN while a target is down or data is being rebalanced. After an
// error, each file has either the old or the new factor, and another call resumes.
func (f *FS) SetReplicas(inos []Ino, replicas int, progress func(bytes int64)) (failures []error, err error) {
	if replicas < 1 || replicas > MaxReplicas {
		return nil, fmt.Errorf("set replication factor %d: %w", replicas, syscall.EINVAL)
	}
	if err := f.v.FlushOps(f.ctx, 0); err != nil {
		return nil, err
	}
	var done int64
	for batch := range slices.Chunk(inos, wire.MaxConvertFiles) {
		req := &wire.ConvertRequest{Run: rand.Uint64(), Cred: *f.cred, Replicas: uint8(replicas), Inos: batch}
		r := &wire.ConvertReply{Running: true}
		for r.Running {
			r, err = route.CallLeader(f.ctx, f.v.Cluster, wire.Convert, req)
			if err != nil {
				return nil, fmt.Errorf("set replication factor: %w", err)
			}
			if progress != nil {
				progress(done + r.Bytes)
			}
		}
		done += r.Bytes
		for _, result := range r.Results {
			failures = append(failures, nil)
			if result.Class != wire.OK {
				failures[len(failures)-1] = &result
			}
		}
	}
	return failures, nil
}
