package client

import (
	"io/fs"
	"path"
)

// walkPrefetch is the number of subdirectories per level that are listed ahead of the walk.
const walkPrefetch = 8

// WalkDir walks the tree at root like filepath.WalkDir: it calls fn serially in lexical order and
// does not follow symbolic links. Listings are prefetched, so they may not reflect changes made by
// fn.
func (f *FS) WalkDir(root string, fn fs.WalkDirFunc) error {
	info, err := f.Lstat(root)
	if err != nil {
		err = fn(root, nil, err)
	} else {
		d := fs.FileInfoToDirEntry(info)
		err = f.walk(root, d, f.startListing(root, d), fn)
	}
	if err == fs.SkipDir || err == fs.SkipAll {
		return nil
	}
	return err
}

// listing is the result of a background ReadDir.
type listing struct {
	entries []fs.DirEntry
	err     error
}

// startListing starts listing a directory. It returns nil for other file types.
func (f *FS) startListing(name string, d fs.DirEntry) chan listing {
	if !d.IsDir() {
		return nil
	}
	l := make(chan listing, 1)
	go func() {
		entries, err := f.ReadDir(name)
		l <- listing{entries, err}
	}()
	return l
}

func (f *FS) walk(name string, d fs.DirEntry, l chan listing, fn fs.WalkDirFunc) error {
	if err := fn(name, d, nil); err != nil || l == nil {
		if err == fs.SkipDir && d.IsDir() {
			return nil
		}
		return err
	}
	content := <-l
	if content.err != nil {
		// Call fn a second time to report the ReadDir error.
		if err := fn(name, d, content.err); err == fs.SkipDir {
			return nil
		} else if err != nil {
			return err
		}
	}
	lists := make([]chan listing, len(content.entries))
	ahead, open := 0, 0
	for i, e := range content.entries {
		for ; ahead < len(lists) && open < walkPrefetch; ahead++ {
			next := content.entries[ahead]
			if lists[ahead] = f.startListing(path.Join(name, next.Name()), next); lists[ahead] != nil {
				open++
			}
		}
		if lists[i] != nil {
			open--
		}
		if err := f.walk(path.Join(name, e.Name()), e, lists[i], fn); err == fs.SkipDir {
			return nil
		} else if err != nil {
			return err
		}
		lists[i] = nil
	}
	return nil
}
