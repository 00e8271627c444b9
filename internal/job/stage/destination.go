package stage

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// DestinationSecret returns the secret under which a drain's destination is served as the source of released files.
// All coordinators of a job derive the same one. It may be guessed, since only the job can reach its cluster,
// for which no certificates are issued, and its mounts let nobody attach an ID.
func DestinationSecret(l store.Location) wire.AttachmentSecret {
	return wire.AttachmentSecret(fmt.Sprintf("drain-%x", l.RealPath())) // JSON would mangle a path that is not UTF-8
}

// NewStubVersion returns the version for a new stub of a copy with this [store.Entry.StableVersion]. Each result is
// unique. A job can give other bytes the same path, size and mtime, and the caches must not serve the old ones then.
func NewStubVersion(stable string, sums blocksum.Sums) string {
	return blocksum.JoinVersion(fmt.Sprintf("%016x/%s", rand.Uint64(), stable), sums)
}

// ParseStubVersion returns the arguments of [NewStubVersion].
func ParseStubVersion(version string) (stable string, _ blocksum.Sums) {
	_, version, _ = strings.Cut(version, "/")
	return blocksum.SplitVersion(version)
}

// maxStubVersionBytes covers the random part, a size and a time of 20 digits each, and the checksum of one block. Keys
// in S3 leave more space.
const maxStubVersionBytes = 88

// FitsStub reports whether a stored path is short enough to be requested from a node, and opened by a fetcher.
func FitsStub(l store.Location, stored string) bool {
	return len(l.String())+len(stored)+maxStubVersionBytes < posix.PathMax
}

// PlanDestination returns the plan of a source that reads a drain's destination by the paths and versions of stubs.
// proofDir, which may be empty, is a directory below the top by which other hosts recognize the destination.
func PlanDestination(ctx context.Context, l store.Location, proofDir string) (SourcePlan, error) {
	p := SourcePlan{IsDestination: true, Proof: store.Proof{Path: store.RawString(proofDir)}}
	p.Route.Source = l
	if l.IsS3() {
		return p, nil
	}

	top, err := p.openDestinationDir().Stat(ctx, ".")
	p.Top = top.Inode.Ino
	return p, err
}

// openDestinationDir shows the work area too, and all names as they are stored. In S3 that needs no options.
func (p SourcePlan) openDestinationDir() *dir.Tree {
	return dir.NewTree(filetree.Local{}, p.Route.Source.String(), store.Options{StableVersions: true})
}

// parseStubBlob returns the copy at a destination that b is a range of.
func parseStubBlob(b *wire.Blob) (*store.Entry, error) {
	if !filepath.IsLocal(b.Path) {
		return nil, syscall.ENOENT
	}
	version, _ := ParseStubVersion(b.Version)
	return &store.Entry{Path: b.Path, Size: b.Size, Version: version}, nil
}

// A chunk must be exactly one block. Otherwise this does not compile.
var _ [wire.SourceChunkBytes]struct{} = [blocksum.BlockBytes]struct{}{}

// readVerified fills p from byte offset off of e. The range must be within one block, whose checksum sums has.
func (s *Source) readVerified(ctx context.Context, e *store.Entry, sums blocksum.Sums, p []byte, off int64) error {
	start := off - off%blocksum.BlockBytes
	block := store.Span{Off: start, Len: min(blocksum.BlockBytes, e.Size-start)}
	if off < 0 || off-start+int64(len(p)) > block.Len {
		return syscall.EINVAL
	}

	var isVerified bool
	verify := func(_ int64, data []byte) error {
		if blocksum.Sum(data) != sums.Find(off) {
			return store.ErrCorrupt
		}
		isVerified = true
		copy(p, data[off-start:])
		return nil
	}

	// S3 compares the version before it reads, so an object with a new ETag takes a second request.
	err := s.src.Read(ctx, e, block, verify)
	if s.bucket != nil && errors.Is(err, store.ErrChanged) {
		var now store.Entry
		now, err = s.src.Stat(ctx, e.Path)
		if err == nil && now.Size >= block.Off+block.Len {
			err = s.src.Read(ctx, &now, block, verify)
		}
		if err == nil || errors.Is(err, store.ErrCorrupt) {
			err = store.ErrChanged
		}
	}

	// These are the bytes that the job expects, whatever has happened to the time or to the rest of the file. Each
	// block is compared with the same original, so a reader cannot get a mix of two versions.
	if isVerified {
		return nil
	}
	return err
}
