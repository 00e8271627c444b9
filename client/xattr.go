package client

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Getxattr returns the value of an extended attribute, or ENODATA.
func (f *FS) Getxattr(name, attr string) ([]byte, error) {
	// This is the error of getxattr(2). In a request, an empty name would ask for the list of names.
	if attr == "" {
		return nil, pathError("getxattr", name, syscall.ERANGE)
	}
	r, err := f.xattr(name, attr)
	if err != nil {
		return nil, pathError("getxattr", name, err)
	}
	return r.Value, nil
}

// Listxattr returns the names of a file's extended attributes.
func (f *FS) Listxattr(name string) ([]string, error) {
	r, err := f.xattr(name, "")
	if err != nil {
		return nil, pathError("listxattr", name, err)
	}
	return r.Names, nil
}

func (f *FS) xattr(name, attr string) (*wire.XattrReply, error) {
	a, err := parsePath(name)
	if err != nil {
		return nil, err
	}
	return f.v.Xattr(f.ctx, &wire.XattrRequest{At: a, Cred: *f.cred, Name: attr})
}

// Setxattr sets an extended attribute. flags is 0, unix.XATTR_CREATE (fail with EEXIST if it
// exists) or unix.XATTR_REPLACE (fail with ENODATA if it does not).
func (f *FS) Setxattr(name, attr string, value []byte, flags int) error {
	return f.mutate("setxattr", name,
		&command.SetXattr{At: atRoot(name), Name: attr, Value: value, Flags: uint32(flags)})
}

// Removexattr removes an extended attribute, or returns ENODATA.
func (f *FS) Removexattr(name, attr string) error {
	return f.mutate("removexattr", name, &command.RemoveXattr{At: atRoot(name), Name: attr})
}
