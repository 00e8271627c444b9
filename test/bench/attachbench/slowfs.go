package main

import "github.com/hanwen/go-fuse/v2/fuse"

// slowFS delays the operations for which an NFS client waits for its server.
type slowFS struct {
	fuse.RawFileSystem
	*throttle
}

// Open bypasses the page cache, which the hosts share, so that all their reads are counted.
func (f slowFS) Open(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	f.delayRequest()
	status := f.RawFileSystem.Open(cancel, in, out)
	out.OpenFlags |= fuse.FOPEN_DIRECT_IO
	return status
}

func (f slowFS) Read(cancel <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	f.delayRequest()
	f.sent.Add(int64(in.Size))
	f.delayBytes(int(in.Size), true)
	return f.RawFileSystem.Read(cancel, in, buf)
}

// Write has no latency, since such a client would send it in the background.
func (f slowFS) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	f.delayBytes(len(data), false)
	return f.RawFileSystem.Write(cancel, in, data)
}

// Writev makes the server fall back on Write, which it would otherwise bypass.
func (f slowFS) Writev(<-chan struct{}, *fuse.WriteIn, [][]byte) (uint32, fuse.Status) {
	return 0, fuse.ENOSYS
}

func (f slowFS) Lookup(cancel <-chan struct{}, h *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Lookup(cancel, h, name, out)
}

func (f slowFS) GetAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.GetAttr(cancel, in, out)
}

func (f slowFS) SetAttr(cancel <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.SetAttr(cancel, in, out)
}

func (f slowFS) OpenDir(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.OpenDir(cancel, in, out)
}

func (f slowFS) ReadDir(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.ReadDir(cancel, in, out)
}

func (f slowFS) Create(cancel <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Create(cancel, in, name, out)
}

func (f slowFS) Mkdir(cancel <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Mkdir(cancel, in, name, out)
}

func (f slowFS) Link(cancel <-chan struct{}, in *fuse.LinkIn, name string, out *fuse.EntryOut) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Link(cancel, in, name, out)
}

func (f slowFS) Rename(cancel <-chan struct{}, in *fuse.RenameIn, from, to string) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Rename(cancel, in, from, to)
}

func (f slowFS) Unlink(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Unlink(cancel, h, name)
}

func (f slowFS) Rmdir(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Rmdir(cancel, h, name)
}

func (f slowFS) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	f.delayRequest()
	return f.RawFileSystem.Fsync(cancel, in)
}
