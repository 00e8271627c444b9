package files

import (
	"cmp"
	"fmt"
	"io/fs"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// fileEntry is the JSON representation of a file.
type fileEntry struct {
	Name      string    `json:"name"`
	Path      string    `json:"path"`
	Type      string    `json:"type"` // file, directory, symlink, fifo, socket, block, character
	Size      int64     `json:"size"`
	Allocated int64     `json:"allocated"` // bytes
	Mode      string    `json:"mode"`      // octal
	UID       uint32    `json:"uid"`
	GID       uint32    `json:"gid"`
	Nlink     uint32    `json:"nlink"`
	Ino       uint64    `json:"ino"`
	Atime     time.Time `json:"atime"`
	Mtime     time.Time `json:"mtime"`
	Ctime     time.Time `json:"ctime"`
	Target    string    `json:"target,omitempty"` // symlink target

	PathBytes   []byte `json:"path_base64,omitempty"` // see [app.RawBytes]
	TargetBytes []byte `json:"target_base64,omitempty"`
}

var typeNames = map[posix.Mode]string{
	syscall.S_IFREG: "file", syscall.S_IFDIR: "directory", syscall.S_IFLNK: "symlink", syscall.S_IFIFO: "fifo",
	syscall.S_IFSOCK: "socket", syscall.S_IFBLK: "block", syscall.S_IFCHR: "character",
}

func newFileEntry(a *app.App, name string, info fs.FileInfo) fileEntry {
	at := filetree.Attr(info)
	e := fileEntry{
		Name: info.Name(), Path: name, Type: typeNames[at.Mode.Type()],
		Size: at.Size, Allocated: at.Blocks * 512,
		Mode: fmt.Sprintf("%04o", at.Mode.Perm()), UID: at.UID, GID: at.GID, Nlink: at.Nlink, Ino: uint64(at.Ino),
		Atime: at.Atime.Time(), Mtime: at.Mtime.Time(), Ctime: at.Ctime.Time(),
		PathBytes: app.RawBytes(name),
	}
	if at.Mode.IsSymlink() {
		target, err := a.Files.Readlink(name)
		a.Report(err)
		e.Target = target
		e.TargetBytes = app.RawBytes(target)
	}
	return e
}

// modeString formats a mode like ls -l, for example "drwxr-xr-x".
func modeString(m posix.Mode) string {
	types := map[posix.Mode]byte{
		syscall.S_IFDIR: 'd', syscall.S_IFLNK: 'l', syscall.S_IFIFO: 'p',
		syscall.S_IFSOCK: 's', syscall.S_IFBLK: 'b', syscall.S_IFCHR: 'c',
	}
	text := []byte(fs.FileMode(m & 0o777).String())
	text[0] = cmp.Or(types[m.Type()], '-')
	for class, letters := range []string{"Ss", "Ss", "Tt"} { // setuid, setgid and sticky, without and with x
		if m&(syscall.S_ISUID>>class) != 0 {
			executable := m >> (6 - 3*class) & 1
			text[3+3*class] = letters[executable]
		}
	}
	return string(text)
}

// orRoot returns the PATH arguments of a listing, which default to the root.
func orRoot(args []string) []string {
	if len(args) == 0 {
		return []string{"/"}
	}
	return args
}

// listedFile is a file with its display name and full path.
type listedFile struct {
	name, path string
	info       fs.FileInfo
}

// statAll returns the files that stat finds, and reports the others.
func statAll(a *app.App, names []string, stat func(string) (fs.FileInfo, error)) (files []listedFile) {
	for _, name := range names {
		if info, err := stat(name); err != nil {
			a.Report(err)
		} else {
			files = append(files, listedFile{name, name, info})
		}
	}
	return files
}

// readDir returns the entries of dir, and reports those that it cannot read.
func readDir(a *app.App, dir string) (files []listedFile) {
	entries, err := a.Files.ReadDir(dir)
	a.Report(err)
	for _, e := range entries {
		if info, err := e.Info(); err != nil {
			a.Report(err)
		} else {
			files = append(files, listedFile{e.Name(), filetree.Join(dir, e.Name()), info})
		}
	}
	return files
}

// formatName returns the name of f and, for a symbolic link, its target.
func formatName(a *app.App, f listedFile) string {
	if f.info.Mode()&fs.ModeSymlink == 0 {
		return a.Printable(f.name)
	}
	target, err := a.Files.Readlink(f.path)
	a.Report(err)
	return a.Printable(f.name + " -> " + target)
}
