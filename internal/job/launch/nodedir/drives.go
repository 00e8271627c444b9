package nodedir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/hardware"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// A node's directory is on its first drive. On each extra drive it has another of the same form, which holds only
// chunks. Numbered symlinks in the first are the one record of those, for a relaunched agent and for a salvage run.

func nameDriveLink(nodePath string, i int) string {
	return filepath.Join(nodePath, fmt.Sprint("drive", i+2))
}

// ReadDriveLinks returns a node's directories on its extra drives.
func ReadDriveLinks(nodePath string) (dirs []string) {
	for {
		dir, err := os.Readlink(nameDriveLink(nodePath, len(dirs)))
		if err != nil {
			return dirs
		}
		dirs = append(dirs, dir)
	}
}

// checkDrive fails if a result of ReadDriveLinks is gone. After a purge, another user may have put something in its
// place.
func checkDrive(dir string) error {
	if err := checkPrivateDir(filepath.Dir(dir)); err != nil {
		return err
	}

	// Our mark stands in until the daemon has made the target. After that, a purge of it loses nothing.
	_, err := os.Stat(filepath.Join(dir, DataName, "target.json"))
	if err != nil {
		_, err = os.Stat(filepath.Join(dir, JobMarkName))
	}
	return err
}

// checkOwnsDrives refuses a copy of a node's directory, whose links still lead to the original's drives. It would not
// be enough to spare those at the end, since a daemon deletes the chunks that its own metadata does not need.
func (d *Dir) checkOwnsDrives() error {
	dirs := ReadDriveLinks(d.Path)
	if dirs == nil {
		return nil
	}
	mark := filepath.Join(d.Path, JobMarkName)
	text, err := os.ReadFile(mark)
	if err != nil {
		return err
	}
	owner := strings.TrimSuffix(string(text), "\n")
	if owner == "" || filetree.RealPath(owner) != filetree.RealPath(d.Path) {
		return fmt.Errorf("the data in %s belongs to %q; salvage it there, or if %s is the only copy, write its path "+
			"into %s", strings.Join(dirs, ", "), owner, d.Path, mark)
	}
	return nil
}

// addDrives creates the directories on the extra drives. It can be repeated after a kill.
func (d *Dir) addDrives() error {
	first, err := hardware.FindFileSystem(d.Path)
	if err != nil {
		return err
	}
	devices := []uint64{first.Device}
	for _, parent := range d.Plan.ExtraDirs {
		f, err := hardware.FindFileSystem(parent)
		if err != nil {
			return err
		}

		// Two targets on one file system would each count its space as their own. SurveyDrives warns the user.
		if slices.Contains(devices, f.Device) {
			continue
		}

		// The owner is recorded before any link exists; see checkOwnsDrives.
		if err := os.WriteFile(filepath.Join(d.Path, JobMarkName), []byte(d.Path+"\n"), 0o600); err != nil {
			return err
		}

		// The link precedes the directory, so that nothing exists which removeDrives would not find.
		dir := filepath.Join(parent, d.Plan.Node)
		if err := os.Symlink(dir, nameDriveLink(d.Path, len(devices)-1)); err != nil && !errors.Is(err, os.ErrExist) {
			return err
		}
		devices = append(devices, f.Device)
		if err := MakePrivateDir(parent); err != nil {
			return err
		}
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(dir, JobMarkName), nil, 0o600); err != nil {
			return err
		}
	}
	return nil
}

func (d *Dir) removeDrives() (err error) {
	dirs := ReadDriveLinks(d.Path)

	// A salvage run has saved nothing from a drive that it has left out, even if that is back by now.
	if d.Plan.Mode == control.ModeSalvage && dirs != nil {
		n, err := localcluster.OpenNode(filepath.Join(d.Path, DataName))
		if errors.Is(err, os.ErrNotExist) {
			return nil // a predecessor has got further than the drives
		} else if err != nil {
			return err
		}
		dirs = slices.DeleteFunc(dirs, func(dir string) bool {
			return !slices.Contains(n.Config.Storage.Dirs, filepath.Join(dir, DataName))
		})
	}
	for _, dir := range dirs {
		parent := filepath.Dir(dir)
		if checkPrivateDir(parent) == nil {
			err = errors.Join(err, os.RemoveAll(dir))
			_ = os.Remove(parent) // fails until the last of the nodes that share it has left
		}
	}
	return err
}

// ListTargets returns a node's storage.dirs. It leaves out a drive that is gone, with which the daemon would never be
// ready, so that a salvage run can save what the others hold.
func ListTargets(nodePath string) (targets []string) {
	for _, dir := range ReadDriveLinks(nodePath) {
		if checkDrive(dir) == nil {
			targets = append(targets, filepath.Join(dir, DataName))
		}
	}
	if targets == nil {
		return nil // the default is the data directory alone
	}
	return append([]string{"."}, targets...)
}

// IsInMemory reports whether any of the node's drives is in RAM.
func (d *Dir) IsInMemory() bool {
	return slices.ContainsFunc(append(ReadDriveLinks(d.Path), d.Path), func(dir string) bool {
		f, _ := hardware.FindFileSystem(dir) // the daemon reports a drive that does not work
		return f.InMemory
	})
}

// SurveyDrives returns the number of drives in use, and what the user should know about them and the others. The notes
// contain nothing that is specific to this node, so that those of equal nodes can be merged.
func (d *Dir) SurveyDrives() (count int, notes []string) {
	note := func(format string, args ...any) { notes = append(notes, fmt.Sprintf(format, args...)) }
	used := []string{filepath.Dir(d.Plan.Dir)}
	for _, dir := range ReadDriveLinks(d.Path) {
		scratch := filepath.Dir(filepath.Dir(dir))
		if checkDrive(dir) == nil {
			used = append(used, scratch)
		} else {
			note("warning: the job's data is gone from %s", scratch)
		}
	}
	for _, dir := range d.Plan.ExtraDirs {
		if scratch := filepath.Dir(dir); !slices.Contains(used, scratch) {
			note("warning: --scratch %s is not used, since an earlier one is on the same file system", scratch)
		}
	}

	// A salvage run cannot choose its drives.
	if d.Plan.Mode == control.ModeSalvage {
		return len(used), notes
	}
	for _, scratch := range used {
		f, _ := hardware.FindFileSystem(scratch) // the daemon reports a drive that does not work
		if f.InMemory {
			note("warning: %s is in RAM, so files take the job's memory; give --scratch a local drive", scratch)
		} else if f.Shared != "" {
			note("warning: %s is on %s, which limits the speed; give --scratch a local drive", scratch, f.Shared)
		}
	}
	unused, err := hardware.ListUnusedDrives(used)
	if err != nil {
		note("warning: %v", err)
	}
	var flags []string
	for _, dir := range unused {
		flags = append(flags, "--scratch", dir)
	}
	if flags != nil {
		note("other local drives could be used with %s", process.QuoteWords(flags...))
	}
	return len(used), notes
}
