package client

import (
	"io/fs"
	"path"
	"time"

	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// fileInfo implements fs.FileInfo. Sys returns an *Attr.
type fileInfo struct {
	name string
	attr posix.Attr
}

func newFileInfo(name string, a posix.Attr) *fileInfo {
	return &fileInfo{name: path.Base(name), attr: a}
}

func (i *fileInfo) Name() string       { return i.name }
func (i *fileInfo) Size() int64        { return i.attr.Size }
func (i *fileInfo) Mode() fs.FileMode  { return filemode.FromPosix(i.attr.Mode) }
func (i *fileInfo) ModTime() time.Time { return i.attr.Mtime.Time() }
func (i *fileInfo) IsDir() bool        { return i.attr.Mode.IsDir() }
func (i *fileInfo) Sys() any           { return &i.attr }
