package fusefs

import (
	"maps"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/attachfs"
	"github.com/benchfs/benchfs/internal/mount/fusefs/fusedev"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/volume"
)

// mountState is what a paused mount knows about the kernel and the cluster. Unexported fields are not handed over.
type mountState struct {
	InitRequest  []byte   // as sent by the kernel
	LockRequests [][]byte // likewise; not answered yet
	Root         posix.Ino
	RootAttr     posix.Attr
	LastHandle   uint64
	Conn         kcache.State

	Inodes []savedInode
	Dirs   map[uint64]*dirStream
	Volume volume.State

	Attached map[uint64]*attachfs.Node
}

type savedInode struct {
	Cached kcache.InodeState
	State  inodeState
}

// saveState returns a state that is valid until the mount resumes.
func (f *FS) saveState(paused fusedev.State, frozen *volume.State) *mountState {
	s := mountState{
		InitRequest: paused.Init, LockRequests: paused.Locks, Root: f.root, RootAttr: *f.rootAttr.value.Load(),
		Conn: f.conn.Save(f.dentries), Volume: *frozen, Attached: f.attached.Save(),
	}
	for _, n := range f.inodes.list() {
		s.Inodes = append(s.Inodes, savedInode{n.Save(), n.inodeState})
	}
	f.handles.mu.Lock()
	defer f.handles.mu.Unlock()
	s.LastHandle = f.handles.last
	s.Dirs = f.handles.dirs
	return &s
}

// restoreState initializes f, which must not be in use yet. See [volume.Volume.Restore] for start.
func (f *FS) restoreState(s *mountState) (start func(), err error) {
	handles, start, err := f.cfg.Volume.Restore(&s.Volume)
	if err != nil {
		return nil, err
	}
	f.attached.Restore(s.Attached)
	f.conn.Restore(s.Conn, f.dentries)
	f.root = s.Root
	f.handles.last = s.LastHandle
	f.rootAttr.value.Store(new(s.RootAttr))
	for _, n := range s.Inodes {
		f.inodes.byIno[f.ino(n.Cached.Node)] = &inode{Inode: f.conn.RestoreInode(&n.Cached), inodeState: n.State}
	}
	maps.Copy(f.handles.dirs, s.Dirs)
	for fh, h := range handles {
		if d := s.Dirs[fh]; d != nil {
			d.handle = h
			continue
		}
		file := &openFile{h, f.inodes.find(uint64(h.Ino()))}
		file.inode.AddFile(h)
		f.handles.files[fh] = file
	}
	return start, nil
}
