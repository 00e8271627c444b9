package oldstage

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// findLogs returns the files that receive what is written to some descriptors, given as paths in /proc: directly, or
// through pipes and programs such as tee. It ignores processes that it may not inspect.
func findLogs(descriptors ...string) (logs []string) {
	var pipes []string
	for ; len(descriptors) > 0; descriptors = descriptors[1:] {
		target, _ := os.Readlink(descriptors[0])
		if strings.HasPrefix(target, "pipe:") && !slices.Contains(pipes, target) {
			pipes = append(pipes, target)
			descriptors = append(descriptors, findOutputs(target)...)
		} else if info, err := os.Stat(descriptors[0]); err == nil && info.Mode().IsRegular() {
			logs = append(logs, target)
		}
	}
	return logs
}

// findOutputs returns the write-only descriptors of the processes whose standard input is pipe.
func findOutputs(pipe string) (outputs []string) {
	processes, _ := filepath.Glob("/proc/[1-9]*") // the patterns are valid
	for _, process := range processes {
		if input, _ := os.Readlink(process + "/fd/0"); input != pipe {
			continue
		}
		descriptors, _ := filepath.Glob(process + "/fd/*")
		for _, name := range descriptors {
			const writeOnly fs.FileMode = 0o300 // the link's mode shows the access mode
			if info, err := os.Lstat(name); err == nil && info.Mode().Perm() == writeOnly {
				outputs = append(outputs, name)
			}
		}
	}
	return outputs
}
