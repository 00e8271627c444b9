package client

import (
	"io/fs"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/metadata/command"
)

const (
	madeAtOnce  = 512 // files in one change of the metadata
	askedAtOnce = 64  // calls under way; they share packets
)

// CreateMany makes empty files that must not exist in one directory, some hundreds with each call to the cluster. It returns how many were
// made before the first that could not be.
func (f *FS) CreateMany(dir string, names []string, perm fs.FileMode) (made int, err error) {
	r, err := f.lookup(dir, false)
	if err != nil {
		return 0, pathError("create in", dir, err)
	}
	ctx := f.chargeTo(dir)
	for part := range slices.Chunk(names, madeAtOnce) {
		c := &command.CreateMany{Dir: r.Attr.Ino, Layout: r.Layout}
		for _, name := range part {
			c.Files = append(c.Files, command.NewFile{Name: name, Mode: permBits(perm), Umask: f.umask})
		}
		for len(c.Files) > 0 {
			res, err := f.v.Mutate(ctx, f.cred, c)
			if err != nil {
				return made, pathError("create", dir+"/"+c.Files[0].Name, err)
			}
			made += int(res.Offset)
			c.Files = c.Files[res.Offset:]
		}
	}
	return made, nil
}

// StatMany is Stat for many files at once. Both results have one entry for each name.
func (f *FS) StatMany(names []string) (infos []fs.FileInfo, errs []error) {
	infos, errs = make([]fs.FileInfo, len(names)), make([]error, len(names))
	var g errgroup.Group
	g.SetLimit(askedAtOnce)
	for i, name := range names {
		g.Go(func() error {
			infos[i], errs[i] = f.Stat(name)
			return nil
		})
	}
	_ = g.Wait() // errs has them
	return infos, errs
}
