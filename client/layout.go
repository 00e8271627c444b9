package client

import (
	"github.com/benchfs/benchfs/metadata/command"
)

// Layout returns how a file is cut and copied, or how those will be that are made in a directory. What is zero in a
// directory's is the cluster's default.
func (f *FS) Layout(name string) (Layout, error) {
	r, err := f.lookup(name, false)
	if err != nil {
		return Layout{}, pathError("layout", name, err)
	}
	return r.Layout, nil
}

// SetLayout changes the layout of the files that will be made in a directory, and in directories made there. Zero fields give
// them the cluster's default.
func (f *FS) SetLayout(name string, l Layout) error {
	return f.mutate("layout", name, func(at command.At) command.Command {
		return &command.SetAttr{At: at, Mask: command.SetLayout, Layout: l}
	})
}
