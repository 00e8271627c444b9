package fusefs

import (
	"encoding/binary"
	"maps"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// mountState is what a paused mount knows about the kernel and the cluster.
type mountState struct {
	initRequest  []byte   // as sent by the kernel
	lockRequests [][]byte // likewise; not answered yet
	root         posix.Ino
	rootAttr     posix.Attr
	lastHandle   uint64
	conn         kcache.State

	inodes map[posix.Ino]*inode
	dirs   map[uint64]*dirStream
	volume volume.State
}

func (m *Mount) encodeState(frozen *volume.State) []byte {
	f := m.fs
	init := m.loop.server.KernelSettings()
	init.Length = uint32(binary.Size(init))
	s := mountState{
		initRequest: encodeRaw(init), root: f.root, rootAttr: *f.rootAttr.value.Load(),
		conn: f.conn.Save(f.dentries), inodes: f.inodes.list(), volume: *frozen,
	}
	for _, in := range m.loop.waiters.list() {
		s.lockRequests = append(s.lockRequests, encodeRaw(in))
	}
	f.handles.mu.Lock()
	defer f.handles.mu.Unlock()
	s.lastHandle, s.dirs = f.handles.last, f.handles.dirs
	return codec.Append(nil, &s)
}

// restoreState initializes f, which must not be in use yet. See [volume.Volume.Restore] for start.
func (f *FS) restoreState(s *mountState) (start func(), err error) {
	handles, start, err := f.cfg.Volume.Restore(&s.volume)
	if err != nil {
		return nil, err
	}
	f.conn.Restore(s.conn, f.dentries)
	f.root, f.handles.last = s.root, s.lastHandle
	f.rootAttr.value.Store(new(s.rootAttr))
	for ino, n := range s.inodes {
		f.conn.Adopt(n.Inode)
		f.inodes.byIno[ino] = n
	}
	maps.Copy(f.handles.dirs, s.dirs)
	for fh, h := range handles {
		if d := s.dirs[fh]; d != nil {
			d.handle = h
			continue
		}
		file := &openFile{h, f.inodes.find(uint64(h.Ino()))}
		file.inode.AddFile(h)
		f.handles.files[fh] = file
	}
	return start, nil
}

// Code implements [codec.Message].
func (s *mountState) Code(c *codec.Coder) {
	c.Blob(&s.initRequest)
	codec.Slice(c, &s.lockRequests, (*codec.Coder).Blob)
	codec.Uint(c, &s.root)
	s.rootAttr.Code(c)
	codec.Uint(c, &s.lastHandle)
	s.conn.Code(c)
	codec.Map(c, &s.inodes, func(c *codec.Coder, n **inode) { codec.Pointer(c, n, codeInode) })
	codec.Map(c, &s.dirs, func(c *codec.Coder, d **dirStream) { codec.Pointer(c, d, codeDir) })
	s.volume.Code(c)
}

func codeInode(c *codec.Coder, n *inode) {
	codec.Pointer(c, &n.Inode, func(c *codec.Coder, cached *kcache.Inode) { cached.Code(c) })
	codec.Uint(c, &n.lookups)
	c.String(&n.topDir)
	c.Bool(&n.capsRemoved)
	codec.Uint(c, &n.failedHandle)
	codec.Pointer(c, &n.appends, func(c *codec.Coder, q *appendQueue) {
		if c.Decoding() {
			q.changed.L = &q.mu
		}
		codec.Uint(c, &q.lastID)
		codec.Int(c, &q.lastEnd)
		c.Bool(&q.failed)
	})
	codec.Uint(c, &n.splitter)
}

func codeDir(c *codec.Coder, d *dirStream) {
	codec.Uint(c, &d.ino)
	codec.Uint(c, &d.first)
	codec.Slice(c, &d.pages, func(c *codec.Coder, p *pageCursor) {
		codec.Uint(c, &p.first)
		c.String(&p.after)
	})
	codec.Pointer(c, &d.current, func(c *codec.Coder, r *wire.ReadDirReply) { // only fresh attributes are used
		codec.Messages(c, &r.Entries)
		codec.Uint(c, &r.Parent)
		c.Bool(&r.End)
	})
}
