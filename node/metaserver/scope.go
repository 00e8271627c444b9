package metaserver

import (
	"cmp"
	"math"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc/wire"
)

// scope determines, for the duration of one request, what a restricted credential has access to. See
// docs/decisions/0023-restricted-credentials.md.
type scope struct {
	id    *auth.Identity
	owner string // of its sessions
	users state.Principal
	root  posix.Ino // 0 if id.Dir does not exist
	state *state.State
	caps  *caps.Table
}

func (l *leader) newScope(s *state.State, id *auth.Identity) *scope {
	c := &scope{id: id, owner: id.String(), root: s.FindDirectory(id.Dir), state: s, caps: l.caps}
	c.users.NoRoot = id.RootSquash
	if id.Role == auth.User {
		c.users.Cred = &posix.Cred{UID: id.UID, GID: id.Groups[0], Groups: id.Groups}
	}
	return c
}

// mapCred replaces the user that a request claims by one that the credential permits. That voids the
// approvals of the client's kernel.
func (c *scope) mapCred(cred *posix.Cred) {
	switch {
	case c.users.Cred != nil:
		claimed := cred.GID
		*cred = *c.users.Cred
		if cred.InGroup(claimed) {
			cred.GID = claimed
		}
	case c.users.NoRoot:
		groups := slices.DeleteFunc(cred.Groups, func(gid uint32) bool { return gid == 0 })
		*cred = posix.Cred{UID: cmp.Or(cred.UID, auth.Nobody), GID: cmp.Or(cred.GID, auth.Nobody), Groups: groups}
	}
}

// checkSession checks that a session belongs to the credential. One that does not exist is refused here and not
// left to the state machine, because another client could get that ID before the command is applied.
func (c *scope) checkSession(session uint64) error {
	switch owner, exists := c.state.SessionOwner(session); {
	case !exists:
		return syscall.ESTALE
	case owner != c.owner:
		return wire.Failf(syscall.EPERM, "the session belongs to another credential")
	}
	return nil
}

func (c *scope) ownsAny(sessions []uint64) bool {
	return slices.ContainsFunc(sessions, func(session uint64) bool {
		owner, _ := c.state.SessionOwner(session)
		return owner == c.owner
	})
}

func (c *scope) isReader(ino posix.Ino) bool { return c.ownsAny(c.caps.ListReaders(ino, math.MaxInt)) }

func (c *scope) isWriter(ino posix.Ino) bool {
	return c.ownsAny(c.state.WriterSessions(ino, math.MaxInt))
}

func (c *scope) isReachable(ino posix.Ino) bool {
	return c.state.CheckReachable(c.users, c.root, ino) == 0
}

// checkVisible returns nil if a request may name ino. An open file stays visible wherever it is moved. An
// open directory does not, since it would lead to other files.
func (c *scope) checkVisible(ino posix.Ino) error {
	if c.root == 0 {
		return wire.Failf(syscall.ENOENT, "the credential is bound to %s, which is not a directory", c.id.Dir)
	}
	errno := c.state.CheckReachable(c.users, c.root, ino)
	if errno == 0 || c.isRegular(ino) && (c.isReader(ino) || c.isWriter(ino)) {
		return nil
	}
	return errno
}

func (c *scope) isRegular(ino posix.Ino) bool { return findInode(c.state, ino).Attr.Mode.IsRegular() }

// confineDir replaces the file system's root by the credential's, and checks that dir is visible.
func (c *scope) confineDir(dir *posix.Ino) error {
	if *dir == posix.RootIno {
		*dir = c.root
	}
	return c.checkVisible(*dir)
}

// confinePaths makes paths resolve as after a chroot(2) to the credential's directory.
func (c *scope) confinePaths(paths ...*command.At) error {
	for _, at := range paths {
		at.Root = 0
		if c.id.Dir != "" {
			at.Root = c.root
		}
		if err := c.confineDir(&at.Dir); err != nil {
			return err
		}
	}
	return nil
}

// mayRead reports whether the credential has a file open for reading, or could open it. As in NFS,
// execute permission suffices, because the client must read a program to run it.
func (c *scope) mayRead(ino posix.Ino) bool {
	permitted := c.state.Permits(c.users, ino, posix.R) || c.state.Permits(c.users, ino, posix.X)

	// A file that is open for writing stays visible wherever it is moved, but reading it still needs permission.
	return permitted && (c.isReachable(ino) || c.isWriter(ino)) || c.isReader(ino)
}

// mayWrite reports whether the credential has a regular file open for writing, or could open it.
func (c *scope) mayWrite(ino posix.Ino) bool {
	return !c.id.ReadOnly && (c.isRegular(ino) && c.state.Permits(c.users, ino, posix.W) && c.isReachable(ino) ||
		c.isWriter(ino))
}

// hasLayout reports whether a write with layout l goes where the file's chunks belong. Chunk servers take the layout
// from the request, so a false one would put data on chains that truncation and garbage collection never visit.
func (c *scope) hasLayout(ino posix.Ino, l placement.Layout) bool {
	actual := findInode(c.state, ino).Layout
	return l.ChunkBytes == actual.ChunkBytes && l.Replicas == actual.Replicas && l.Pinned == actual.Pinned
}

func (c *scope) mayList(dir posix.Ino) bool {
	return c.state.Permits(c.users, dir, posix.R) && c.isReachable(dir)
}

func (c *scope) checkWritable(ino posix.Ino) error { return require(c.mayWrite(ino), syscall.EACCES) }

func (c *scope) checkLockable(ino posix.Ino) error {
	return require(c.mayRead(ino) || c.mayWrite(ino), syscall.EACCES)
}

func require(permitted bool, refusal error) error {
	if !permitted {
		return refusal
	}
	return nil
}
