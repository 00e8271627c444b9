package attachfs

import (
	"slices"
	"sync"
)

// maxErrors is a judgment: one for each rank of a host, which may all fail at once.
const maxErrors = 8

// recentErrors holds explanations of the errors that programs have got. It keeps the latest, since a program may
// tolerate many before the one that ends it.
type recentErrors struct {
	mu    sync.Mutex
	lines []string
}

func (r *recentErrors) add(line string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lines = slices.DeleteFunc(r.lines, func(old string) bool { return old == line })
	r.lines = append(r.lines, line)
	r.lines = r.lines[max(len(r.lines)-maxErrors, 0):]
}

// RecordError adds the explanation of an error that the layer below has got from a source.
func (f *FS) RecordError(line string) { f.recent.add(line) }

// ListErrors explains the latest distinct errors that programs have got from sources, oldest first.
func (f *FS) ListErrors() []string {
	f.recent.mu.Lock()
	defer f.recent.mu.Unlock()
	return slices.Clone(f.recent.lines)
}
