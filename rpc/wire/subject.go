package wire

import (
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// User is a UID plus one, or 0 if the user is unknown. Clients state it for the slow request log. It
// grants nothing.
type User uint32

// UserOf returns the User with the given UID.
func UserOf(uid uint32) User { return User(uid + 1) }

// UID returns u's UID, and false if u is unknown.
func (u User) UID() (uint32, bool) { return uint32(u - 1), u != 0 }

// Subject is the user and file that a request names. Either may be zero.
type Subject struct {
	User User
	File command.At
}

// FindSubject returns the subject of a decoded request. A batch counts as its first operation.
func FindSubject(req any) Subject {
	switch r := req.(type) {
	case *ReadChunkRequest:
		return inodeSubject(r.User, r.Chunk.Ino)
	case *WriteChunkRequest:
		return inodeSubject(r.User, r.Chunk.Ino)
	case *WriteChunksRequest:
		if len(r.Writes) > 0 {
			return FindSubject(&r.Writes[0].WriteChunkRequest)
		}
	case *SyncChunksRequest:
		return inodeSubject(r.User, r.Ino)
	case interface{ inode() posix.Ino }:
		return inodeSubject(0, r.inode())
	case *LookupRequest:
		return Subject{UserOf(r.Cred.UID), r.At}
	case *XattrRequest:
		return Subject{UserOf(r.Cred.UID), r.At}
	case *ReadDirRequest:
		return inodeSubject(UserOf(r.Cred.UID), r.Dir)
	case *command.Entry:
		return findCommandSubject(r.Cmd, r.Cred.UID)
	}
	return Subject{}
}

func inodeSubject(user User, ino posix.Ino) Subject { return Subject{user, command.At{Dir: ino}} }

func (m *ChunkAddr) inode() posix.Ino { return m.Chunk.Ino }

func findCommandSubject(cmd command.Command, uid uint32) Subject {
	switch c := cmd.(type) {
	case *command.Batch:
		if len(c.Ops) > 0 {
			return findCommandSubject(c.Ops[0].Cmd, c.Ops[0].Cred.UID)
		}
	case *command.Delegate: // its credentials are empty, which does not mean root
		return inodeSubject(0, c.Dir)
	}
	if paths := command.Paths(cmd); len(paths) > 0 {
		return Subject{UserOf(uid), paths[0]}
	}
	return Subject{}
}
