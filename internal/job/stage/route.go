package stage

import (
	"context"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// planStageIn inspects the source and the environment, and returns what all workers must agree on.
func planStageIn(ctx context.Context, s Spec) (transfer.Route, error) {
	source, only, err := access.LocateSource(ctx, s.External)
	if err != nil {
		return transfer.Route{}, err
	}
	r := transfer.Route{
		Source:   source,
		Dir:      store.RawString(s.Path),
		Only:     store.RawString(only),
		Excluded: listExcluded(s),
	}

	// FILE:/DIR/FILE is what users of cp write for FILE:/DIR.
	if only != "" && path.Base(s.Path) == only {
		r.Dir = store.RawString(path.Dir(s.Path))
	}

	// The results of one job are often the input of the next, which has no use for unpublished or replaced files.
	if only == "" && hasWorkArea(ctx, source) {
		r.Omit = []store.RawString{store.WorkDir}
	}
	return r, nil
}

// hasWorkArea leaves errors to the copy. When in doubt, a directory is the user's.
func hasWorkArea(ctx context.Context, l store.Location) bool {
	src, err := access.Open(l)
	if err != nil {
		return false
	}
	defer src.Close()

	_, err = src.Stat(ctx, store.WorkDirTag)
	return err == nil
}

// listExcluded returns the local paths that a copy from s.External must neither include nor reach through a symlink.
func listExcluded(s Spec) (excluded []store.RawString) {
	if s.IsS3() {
		return nil
	}

	// The job's log grows during the copy, which would fail it. Its mount and its data would be copied into
	// themselves, and the kernel's files differ on each worker.
	names := append(findLogs("/proc/self/fd/1", "/proc/self/fd/2"), "/proc", "/sys")
	if s.Job != nil {
		names = slices.Concat(s.Job.Mounts, s.Job.Excluded, names)
	}

	// A source within one of them is what the user has asked for.
	resolved := filetree.RealPath(s.External)
	for _, name := range names {
		if !filetree.Contains(name, resolved) && !filetree.Contains(name, s.External) {
			excluded = append(excluded, store.RawString(name))
		}
	}
	return excluded
}

// findLogs returns the files that receive what is written to some descriptors, given as paths in /proc: directly, or
// through pipes and programs such as tee. It ignores processes that it may not inspect.
func findLogs(descriptors ...string) (logs []string) {
	// The list grows during the loop. Each pipe is followed once, since processes can be connected in a cycle.
	var pipes []string
	for i := 0; i < len(descriptors); i++ {
		target, _ := os.Readlink(descriptors[i])
		if strings.HasPrefix(target, "pipe:") && !slices.Contains(pipes, target) {
			pipes = append(pipes, target)
			descriptors = append(descriptors, findOutputs(target)...)
			continue
		}

		if info, err := os.Stat(descriptors[i]); err == nil && info.Mode().IsRegular() {
			logs = append(logs, target)
		}
	}
	return logs
}

// findOutputs returns the write-only descriptors of the processes whose standard input is pipe.
func findOutputs(pipe string) (outputs []string) {
	const writeOnly fs.FileMode = 0o300 // the mode of a descriptor's link shows its access mode

	processes, _ := filepath.Glob("/proc/[1-9]*") // the patterns are valid
	for _, process := range processes {
		if input, _ := os.Readlink(process + "/fd/0"); input != pipe {
			continue
		}

		descriptors, _ := filepath.Glob(process + "/fd/*")
		for _, name := range descriptors {
			if info, err := os.Lstat(name); err == nil && info.Mode().Perm() == writeOnly {
				outputs = append(outputs, name)
			}
		}
	}
	return outputs
}
