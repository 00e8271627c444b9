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

// callChecked calls fn if name is valid for io/fs.
func callChecked[T any](op, name string, fn func(string) (T, error)) (zero T, _ error) {
	if !fs.ValidPath(name) {
		return zero, &fs.PathError{Op: op, Path: name, Err: fs.ErrInvalid}
	}
	return fn(name)
}

func (f ioFS) Open(name string) (fs.File, error) {
	file, err := callChecked("open", name, f.fs.Open)
	if err != nil {
		return nil, err // a nil *File would make a non-nil fs.File
	}
	return file, nil
}

func (f ioFS) ReadDir(name string) ([]fs.DirEntry, error) {
	return callChecked("readdir", name, f.fs.ReadDir)
}

func (f ioFS) ReadFile(name string) ([]byte, error) { return callChecked("read", name, f.fs.ReadFile) }

func (f ioFS) Stat(name string) (fs.FileInfo, error) { return callChecked("stat", name, f.fs.Stat) }

func (f ioFS) Lstat(name string) (fs.FileInfo, error) { return callChecked("lstat", name, f.fs.Lstat) }

func (f ioFS) ReadLink(name string) (string, error) {
	return callChecked("readlink", name, f.fs.Readlink)
}
