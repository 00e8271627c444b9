package client

import "io/fs"

// FS returns an io/fs view of the file system. Its paths must satisfy fs.ValidPath.
func (f *FS) FS() fs.FS { return ioFS{f} }

// ioFS implements fs.FS and the optional interfaces that are cheaper than going through Open.
type ioFS struct{ fs *FS }

var _ interface {
	fs.ReadDirFS
	fs.ReadFileFS
	fs.StatFS
	fs.ReadLinkFS
} = ioFS{}

func checkPath(op, name string) error {
	if !fs.ValidPath(name) {
		return &fs.PathError{Op: op, Path: name, Err: fs.ErrInvalid}
	}
	return nil
}

func (f ioFS) Open(name string) (fs.File, error) {
	if err := checkPath("open", name); err != nil {
		return nil, err
	}
	file, err := f.fs.Open(name)
	if err != nil {
		return nil, err
	}
	return file, nil
}

func (f ioFS) ReadDir(name string) ([]fs.DirEntry, error) {
	if err := checkPath("readdir", name); err != nil {
		return nil, err
	}
	return f.fs.ReadDir(name)
}

func (f ioFS) ReadFile(name string) ([]byte, error) {
	if err := checkPath("read", name); err != nil {
		return nil, err
	}
	return f.fs.ReadFile(name)
}

func (f ioFS) Stat(name string) (fs.FileInfo, error) {
	if err := checkPath("stat", name); err != nil {
		return nil, err
	}
	return f.fs.Stat(name)
}

func (f ioFS) Lstat(name string) (fs.FileInfo, error) {
	if err := checkPath("lstat", name); err != nil {
		return nil, err
	}
	return f.fs.Lstat(name)
}

func (f ioFS) ReadLink(name string) (string, error) {
	if err := checkPath("readlink", name); err != nil {
		return "", err
	}
	return f.fs.Readlink(name)
}
