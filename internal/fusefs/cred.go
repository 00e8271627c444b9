package fusefs

import (
	"bytes"
	"os"
	"strconv"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/posix"
)

// squashes reports whether a request is made as nobody's.
func (f *FS) squashes(h *fuse.InHeader) bool {
	return f.cfg.Squash == SquashAll || f.cfg.Squash == SquashRoot && h.Uid == 0
}

// cred returns who makes a request. The kernel tells user and group; supplementary groups are read from /proc, which only
// matters to others than root.
func (f *FS) cred(h *fuse.InHeader) *posix.Cred {
	if f.squashes(h) {
		return &posix.Cred{UID: nobody, GID: nobody}
	}
	c := &posix.Cred{UID: h.Uid, GID: h.Gid}
	if c.UID != 0 {
		c.Groups = groups(h.Pid)
	}
	return c
}

// groups returns the supplementary groups of a thread, or none when it is gone or in another namespace.
func groups(pid uint32) []uint32 {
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
