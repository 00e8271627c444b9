package fusefs

import (
	"bytes"
	"os"
	"strconv"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/posix"
)

// isSquashed reports whether the request's credentials are mapped to anonymousID.
func (f *FS) isSquashed(h *fuse.InHeader) bool {
	return f.cfg.Squash == SquashAll || f.cfg.Squash == SquashRoot && h.Uid == 0
}

// cred returns the caller's credentials. FUSE supplies only the UID and GID, so supplementary
// groups are read from /proc. That is skipped for root, which does not need them.
func (f *FS) cred(h *fuse.InHeader) *posix.Cred {
	if f.isSquashed(h) {
		return &posix.Cred{UID: anonymousID, GID: anonymousID}
	}
	c := &posix.Cred{UID: h.Uid, GID: h.Gid}
	if c.UID != 0 {
		c.Groups = readGroups(h.Pid)
	}
	return c
}

// readGroups returns a thread's supplementary groups, or nil if it has exited or is in another PID
// namespace.
func readGroups(pid uint32) []uint32 {
	status, err := os.ReadFile("/proc/" + strconv.FormatUint(uint64(pid), 10) + "/status")
	if err != nil {
		return nil
	}
	_, rest, _ := bytes.Cut(status, []byte("\nGroups:"))
	line, _, _ := bytes.Cut(rest, []byte("\n"))
	var gids []uint32
	for field := range bytes.FieldsSeq(line) {
		if gid, err := strconv.ParseUint(string(field), 10, 32); err == nil {
			gids = append(gids, uint32(gid))
		}
	}
	return gids
}
