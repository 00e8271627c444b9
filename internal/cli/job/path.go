package job

import (
	"errors"
	"path/filepath"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// pathFlag is the value of a flag in which a leading ~ means a home directory.
type pathFlag string

func (p *pathFlag) Set(arg string) error {
	name, err := filetree.ExpandHome(arg)
	*p = pathFlag(name)
	return err
}

func (p *pathFlag) String() string { return string(*p) }
func (p *pathFlag) Type() string   { return "string" }

// dirsFlag is like pathFlag for a flag that can be repeated. Its paths are absolute and distinct.
type dirsFlag []string

func (d *dirsFlag) Set(arg string) error {
	// An unset shell variable must not select the working directory.
	if arg == "" {
		return nil
	}
	name, err := filetree.ExpandHome(arg)
	if err != nil {
		return err
	}
	name, err = filepath.Abs(name)
	if err != nil {
		return err
	}
	if slices.Contains(*d, name) {
		return errors.New("the directory is given twice")
	}
	*d = append(*d, name)
	return nil
}

func (d *dirsFlag) String() string { return strings.Join(*d, " ") }
func (d *dirsFlag) Type() string   { return "string" }
