package fusefs

import (
	"context"
	"strconv"
	"strings"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/rpc/wire"
)

// callers derives credentials and contexts from the headers of requests. Of /proc, it reads only a thread's
// status and ID maps, which need no permission to trace it.
type callers struct {
	squash     Squash
	inodes     *inodeTable
	interrupts interruptWatcher
}

// context returns a context for a request. It is canceled if the kernel interrupts the request by closing cancel,
// and the calling thread is still dying after grace.
func (s *callers) context(cancel <-chan struct{}, h *fuse.InHeader, grace time.Duration) (context.Context, func()) {
	return s.interrupts.watch(locks.WithCaller(context.Background(), h.Uid), cancel, h.Pid, grace)
}

// accountedContext is like context, and also accounts the request to the caller's UID and the inode's top-level
// directory.
func (s *callers) accountedContext(
	cancel <-chan struct{}, h *fuse.InHeader, grace time.Duration,
) (context.Context, func()) {
	uid := h.Uid
	if s.isSquashed(h) {
		uid = anonymousID
	}
	ctx, done := s.context(cancel, h, grace)
	return account.WithUser(ctx, uid, s.inodes.find(h.NodeId).getTopDir()), done
}

// isSquashed reports whether the request's credentials are mapped to anonymousID.
func (s *callers) isSquashed(h *fuse.InHeader) bool {
	return s.squash == SquashAll || s.squash == SquashRoot && h.Uid == 0
}

// cred returns the caller's credentials. FUSE supplies only the UID and GID, so supplementary
// groups are read from /proc. That is skipped for root, which does not need them.
func (s *callers) cred(h *fuse.InHeader) *posix.Cred {
	c := s.basicCred(h)
	if c.UID != 0 && !s.isSquashed(h) {
		c.Groups = parseIDs(readStatus(h).field("Groups"))
	}
	return c
}

// basicCred is like cred without the supplementary groups, which the kernel's approval usually makes
// unnecessary.
func (s *callers) basicCred(h *fuse.InHeader) *posix.Cred {
	if s.isSquashed(h) {
		return &posix.Cred{UID: anonymousID, GID: anonymousID}
	}
	c := &posix.Cred{UID: h.Uid, GID: h.Gid}
	s.approve(c, h.NodeId)
	return c
}

// asyncCaller returns basicCred, with a way to get the groups. It is valid until the response to the request.
func (s *callers) asyncCaller(h *fuse.InHeader) volume.Caller {
	return volume.Caller{Cred: s.basicCred(h), ReadGroups: func() []uint32 { return s.cred(h).Groups }}
}

// approve records in c that the kernel has permitted the request for an inode that it names by number. Mounts use
// default_permissions, so the kernel sends only requests that have passed its own check.
func (s *callers) approve(c *posix.Cred, node uint64) {
	// Root needs no approval. A mount that squashes must not use one, because the kernel has checked the real user,
	// including capabilities that would give back what the squashing takes away.
	if c.UID == 0 || s.squash != SquashNone {
		return
	}
	if a, ownerCertain := s.inodes.find(node).LastAttr(); a.Ino != 0 {
		posix.Approve(c, &a, ownerCertain)
	}
}

// approveEntries adds approvals for the inodes that an unlink or rename affects, and reports
// whether there are any. The kernel's check does not count for them, because another client may
// have rebound the names since. The caller's capabilities are therefore read from /proc.
func (s *callers) approveEntries(
	ctx context.Context, v *volume.Volume, h *fuse.InHeader, c *posix.Cred, cmd command.Command,
) (added bool) {
	removes := cmd.Kind() == command.KindUnlink || cmd.Kind() == command.KindRename
	if s.squash != SquashNone || !removes {
		return false
	}
	caps, err := strconv.ParseUint(readStatus(h).field("CapEff"), 16, 64)
	if err != nil || caps&(1<<unix.CAP_FOWNER|1<<unix.CAP_DAC_OVERRIDE) == 0 {
		return false
	}

	// Any user can have capabilities in a user namespace of their own, so check that they apply to each file.
	for _, entry := range command.Paths(cmd) {
		r, err := v.Lookup(ctx, &wire.LookupRequest{At: entry, NoFollow: true})
		if err == nil && isMapped(h.Pid, "uid_map", r.Attr.UID) && isMapped(h.Pid, "gid_map", r.Attr.GID) {
			posix.Approve(c, &r.Attr, caps&(1<<unix.CAP_FOWNER) != 0)
			added = true
		}
	}
	return added
}

// isMapped reports whether a thread's user namespace maps id. Its capabilities apply only to files
// whose owner and group are mapped; see user_namespaces(7).
func isMapped(pid uint32, idMap string, id uint32) bool {
	// Each line has three numbers: the first ID inside the namespace, the first ID as we see it, and their count.
	for m := parseIDs(readProc(pid, idMap)); len(m) >= 3; m = m[3:] {
		if first, count := m[1], m[2]; id >= first && id-first < count {
			return true
		}
	}
	return false
}

// threadStatus is the content of /proc/PID/status.
type threadStatus string

// readStatus returns the caller's status. It is empty if the thread has exited, is in another PID
// namespace, or acts for another user, as in overlayfs and the NFS server.
func readStatus(h *fuse.InHeader) threadStatus {
	s := threadStatus(readProc(h.Pid, "status"))

	// The fourth ID is the file system UID, which is the one in the request.
	if uids := parseIDs(s.field("Uid")); len(uids) != 4 || uids[3] != h.Uid {
		return ""
	}
	return s
}

func (s threadStatus) field(name string) string {
	_, rest, _ := strings.Cut(string(s), "\n"+name+":")
	line, _, _ := strings.Cut(rest, "\n")
	return strings.TrimSpace(line)
}

// readProc returns a file in a thread's /proc directory, or "" if it is unreadable.
// Each synchronous mutation reads one, and os.ReadFile would double the system calls.
func readProc(pid uint32, name string) string {
	fd, err := unix.Open("/proc/"+strconv.FormatUint(uint64(pid), 10)+"/"+name, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return ""
	}
	defer unix.Close(fd)
	var text strings.Builder
	for buf := make([]byte, 2048); ; {
		n, err := unix.Read(fd, buf)
		if err != nil {
			return ""
		}
		if n == 0 {
			return text.String()
		}
		text.Write(buf[:n])
	}
}

func parseIDs(list string) (ids []uint32) {
	for field := range strings.FieldsSeq(list) {
		if id, err := strconv.ParseUint(field, 10, 32); err == nil {
			ids = append(ids, uint32(id))
		}
	}
	return ids
}
