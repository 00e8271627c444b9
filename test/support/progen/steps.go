package progen

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// steps are the short sequences of calls that programs consist of. A step leaves each old file in place, with some
// data, one link, no holes and no xattrs, so that it does not raise the cost of other steps.
var steps = map[string]func(p *Program){
	// Opening, reading and writing.
	"create": func(p *Program) {
		access := pick(p, unix.O_RDONLY, unix.O_WRONLY, unix.O_RDWR)
		extra := pick(p, 0, unix.O_EXCL, unix.O_TRUNC, unix.O_APPEND, unix.O_NOFOLLOW)
		p.withFile(p.newName(), unix.O_CREAT|access|extra, p.write, p.read)
	},
	"create with O_SYNC": func(p *Program) {
		p.withFile(p.newName(), unix.O_CREAT|unix.O_WRONLY|pick(p, unix.O_SYNC, unix.O_DSYNC), p.write)
	},
	"create with O_TMPFILE": func(p *Program) {
		p.withFile(pick(p, p.dirs...), unix.O_TMPFILE|unix.O_RDWR, p.write, func(fd int) {
			from := fmt.Sprint("/proc/self/fd/", fd)
			p.record("linkat", unix.Linkat(unix.AT_FDCWD, from, unix.AT_FDCWD, p.newName(), unix.AT_SYMLINK_FOLLOW))
		})
	},
	"read": func(p *Program) { p.withFile(p.pickFile(), pick(p, unix.O_RDONLY, unix.O_RDWR), p.read) },
	"write new file again": func(p *Program) {
		p.withFile(p.writeNew(), pick(p, unix.O_WRONLY, unix.O_RDWR)|pick(p, 0, unix.O_APPEND), p.write)
	},
	"write old file": func(p *Program) {
		p.withFile(p.pickOld(), pick(p, unix.O_WRONLY, unix.O_RDWR)|pick(p, 0, unix.O_APPEND), p.write)
	},
	"rewrite new file": func(p *Program) { p.withFile(p.writeNew(), unix.O_WRONLY|unix.O_TRUNC, p.write) },
	"rewrite old file": func(p *Program) { p.withFile(p.pickOld(), unix.O_WRONLY|unix.O_TRUNC, p.write) },
	"use unlinked file": func(p *Program) {
		path := p.newName()
		unlink := func(int) { p.record("unlink", unix.Unlink(path)) }
		p.withFile(path, unix.O_CREAT|unix.O_RDWR, unlink, p.write, p.read)
	},
	"load from mapping": func(p *Program) {
		p.withFile(p.pickFile(), unix.O_RDONLY, func(fd int) {
			p.withMapping(fd, unix.PROT_READ, func(data []byte) { p.record("load", data[0]) })
		})
	},
	"store to mapping": func(p *Program) {
		p.withNew(func(fd int) {
			p.withMapping(fd, unix.PROT_READ|unix.PROT_WRITE, func(data []byte) { data[0]++ })
		})
	},
	"fsync file":      func(p *Program) { p.withNew(p.sync) },
	"fsync directory": func(p *Program) { p.syncDir(p.makeDir()) },

	// Sizes and ranges.
	"extend": func(p *Program) { p.withNew(p.extend, p.write) },
	"rewrite open file": func(p *Program) {
		empty := func(fd int) { p.record("ftruncate", unix.Ftruncate(fd, 0)) }
		p.withFile(p.newName(), unix.O_CREAT|unix.O_WRONLY|unix.O_APPEND, p.write, empty, p.write)
	},
	"shrink": func(p *Program) {
		p.withNew(p.write, func(fd int) { p.record("ftruncate", unix.Ftruncate(fd, p.rand.Int64N(2))) })
	},
	"truncate by name": func(p *Program) { p.record("truncate", unix.Truncate(p.writeNew(), p.drawSize())) },
	"allocate": func(p *Program) {
		p.withNew(func(fd int) {
			p.record("fallocate", unix.Fallocate(fd, pick[uint32](p, 0, unix.FALLOC_FL_KEEP_SIZE), 0, 2*p.drawSize()))
		})
	},
	"punch hole": func(p *Program) {
		const mode = unix.FALLOC_FL_PUNCH_HOLE | unix.FALLOC_FL_KEEP_SIZE
		p.withNew(func(fd int) { p.record("fallocate", unix.Fallocate(fd, mode, p.drawSize()/2, p.drawSize())) })
	},
	"copy": func(p *Program) { p.copyFile(p.pickFile()) },
	"seek": func(p *Program) {
		p.withFile(p.pickFile(), unix.O_RDONLY, func(fd int) {
			p.seek(fd, p.drawSize(), unix.SEEK_DATA)
			p.seek(fd, p.drawSize(), unix.SEEK_HOLE)
			p.seek(fd, 0, unix.SEEK_END)
		})
	},
	"read sparse file": func(p *Program) { p.withNew(p.extend, p.read) },
	"copy sparse file": func(p *Program) { p.copyFile(p.withNew(p.extend)) },
	"seek in sparse file": func(p *Program) {
		// Where a hole begins depends on the file system.
		p.withNew(p.extend, func(fd int) { p.seek(fd, 0, unix.SEEK_DATA) })
	},

	// Names.
	"link": func(p *Program) {
		path := p.pickFile()
		p.record("link", unix.Link(path, path+".link"))
		p.stat(path)
		p.record("unlink", unix.Unlink(path+".link"))
	},
	"link across directories": func(p *Program) {
		path := p.writeNew()
		p.record("link", unix.Link(path, p.makeDir()+"/link"))
		p.record("unlink", unix.Unlink(path))
	},
	"symlink": func(p *Program) {
		path := p.newName()
		p.record("symlink", unix.Symlink(pick(p, "absent", ".", "../a"), path))
		p.readLink(path)
	},
	"mknod": func(p *Program) {
		kind := pick[uint32](p, unix.S_IFIFO, unix.S_IFSOCK, unix.S_IFREG)
		p.record("mknod", unix.Mknod(p.newName(), kind|p.drawMode(), 0))
	},
	"replace":  func(p *Program) { p.rename(p.writeNew(), p.pickOld(), 0) },
	"exchange": func(p *Program) { p.rename(p.pickFile(), p.pickOld(), unix.RENAME_EXCHANGE) },
	"move directory": func(p *Program) {
		dir := p.makeDir()
		p.rename(p.writeNew(), dir+"/file", unix.RENAME_NOREPLACE)
		p.rename(dir, p.makeDir(), pick[uint](p, 0, unix.RENAME_EXCHANGE))
	},
	"remove tree": func(p *Program) {
		dir := p.makeDir()
		p.rename(p.writeNew(), dir+"/file", 0)
		p.record("remove", os.RemoveAll(dir))
	},
	"reuse names": func(p *Program) {
		p.record("mkdir", unix.Mkdir(p.pickContended(), 0o755))
		p.withFile(p.pickContended(), unix.O_CREAT|unix.O_EXCL|unix.O_WRONLY, p.write)
		p.rename(p.pickContended(), p.pickContended(), pick[uint](p, 0, unix.RENAME_NOREPLACE, unix.RENAME_EXCHANGE))
		p.record("unlink", unix.Unlink(p.pickContended()))
		p.record("rmdir", unix.Rmdir(p.pickContended()))
		p.stat(p.pickContended())
	},
	"readdir": func(p *Program) {
		p.list(p.makeDir())
		p.writeNew()
		p.list(pick(p, p.dirs...))
	},
	"fail": func(p *Program) {
		file := p.pickFile()
		p.withFile(p.newName(), unix.O_RDONLY)
		p.withFile(file, unix.O_CREAT|unix.O_EXCL)
		p.withFile(file+"/below", unix.O_CREAT)
		p.record("rmdir", unix.Rmdir(p.root+"/a"))
		p.rename(p.makeDir(), p.root+"/a/c/..", 0)
		p.rename(p.root+"/b", p.root+"/a", 0)
		p.record("removexattr", unix.Removexattr(file, "user.absent"))
		p.record("setxattr", unix.Setxattr(file, "user.absent", []byte("x"), unix.XATTR_REPLACE))
	},
	"name too long": func(p *Program) { p.stat(p.newName() + strings.Repeat("x", 256)) },

	// Attributes.
	"chmod, chown and utimes": func(p *Program) {
		path := p.pickInode()
		p.record("chmod", unix.Chmod(path, p.drawMode()))
		p.record("chown", unix.Chown(path, pick(p, -1, os.Getuid()), os.Getgid()))
		p.record("utimes", unix.Utimes(path, []unix.Timeval{{Sec: 1}, {Sec: p.rand.Int64N(maxSetTime)}}))
		p.record("access", unix.Access(path, unix.R_OK|unix.X_OK))
		p.stat(path)
	},
	"touch": func(p *Program) {
		touch := func(fd int) { p.record("futimes", unix.Futimes(fd, nil)) }
		p.withFile(p.pickFile(), unix.O_CREAT|unix.O_WRONLY, touch)
	},
	"setuid": func(p *Program) { p.record("chmod", unix.Chmod(p.writeNew(), unix.S_ISUID|p.drawMode())) },
	"xattr": func(p *Program) {
		path := pick(p, p.writeNew, p.makeDir)()
		for range 2 {
			value := p.drawData(p.rand.Int64N(16))
			p.record("setxattr", unix.Setxattr(path, pick(p, "user.a", "user.b"), value, pick(p, 0, unix.XATTR_CREATE)))
		}
		p.readXattrs(path)
		p.record("removexattr", unix.Removexattr(path, "user.a"))
	},
	"reopen file with xattr": func(p *Program) {
		path := p.writeNew()
		p.record("setxattr", unix.Setxattr(path, "user.a", p.drawData(8), 0))
		p.withFile(path, unix.O_RDWR, p.read)
	},
	"large xattr": func(p *Program) {
		p.record("setxattr", unix.Setxattr(p.writeNew(), "user.large", p.drawData(3000), 0))
	},
	"ACL": func(p *Program) {
		path := pick(p, p.writeNew, p.makeDir)()
		p.record("setxattr", unix.Setxattr(path, posix.XattrACLAccess, p.drawACL(), 0))
		p.stat(path)
		p.record("chmod", unix.Chmod(path, p.drawMode()))
		p.readXattrs(path)
	},
	"default ACL": func(p *Program) {
		dir := p.makeDir()
		p.record("setxattr", unix.Setxattr(dir, posix.XattrACLDefault, p.drawACL(), 0))
		p.record("mkdir", unix.Mkdir(dir+"/dir", p.drawMode()))
		p.withFile(dir+"/dir/file", unix.O_CREAT|unix.O_WRONLY, p.write)
		p.readXattrs(dir + "/dir/file")
		p.readFile(dir + "/dir/file")
		p.record("removexattr", unix.Removexattr(dir, posix.XattrACLDefault))
	},
	"statfs": func(p *Program) { p.record("statfs", unix.Statfs(p.makeDir(), &unix.Statfs_t{})) },

	// Locks.
	"flock": func(p *Program) {
		work := func(int) { p.readFile(p.writeNew()) }
		lock := p.flock(pick(p, unix.LOCK_SH, unix.LOCK_EX))
		p.withFile(p.writeNew(), pick(p, unix.O_RDONLY, unix.O_RDWR), lock, work, p.flock(unix.LOCK_UN))
	},
	"lock moved file": func(p *Program) {
		path := p.makeDir() + "/file"
		p.rename(p.writeNew(), path, 0)
		p.withFile(path, unix.O_RDONLY, p.flock(unix.LOCK_EX), p.flock(unix.LOCK_UN))
	},
	"record locks": func(p *Program) { p.withNew(p.lockRanges, p.write, p.read) },
	"lock conflict": func(p *Program) {
		path := p.writeNew()
		lock := p.flock(unix.LOCK_EX | unix.LOCK_NB)
		p.withFile(path, unix.O_RDONLY, lock, func(int) { p.withFile(path, unix.O_RDONLY, lock) })
	},
	"unlink locked file": func(p *Program) {
		path := p.newName()
		unlink := func(int) { p.record("unlink", unix.Unlink(path)) }
		p.withFile(path, unix.O_CREAT|unix.O_RDWR, p.flock(unix.LOCK_EX), unlink, p.flock(unix.LOCK_UN))
	},
}
