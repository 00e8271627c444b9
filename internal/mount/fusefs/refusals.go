package fusefs

import (
	"cmp"
	"context"
	"maps"
	"sync"

	"github.com/benchfs/benchfs/internal/base/memstore"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// refusals holds the files of which a write has failed because a process has died. The job cannot rely on the writer
// to notice: many programs never check what they print. One that opens the file for writing again is taken to have.
type refusals struct {
	records *memstore.Table

	mu    sync.Mutex
	files map[posix.Ino]refusal
}

type refusal struct {
	path   string // at that time, since the kernel may have forgotten the file by the end of the job
	record memstore.Ref
}

func (r *refusals) add(ino posix.Ino, path string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, known := r.files[ino]; !known {
		r.files[ino] = refusal{path, r.records.Add(path, uint64(ino))}
	}
}

func (r *refusals) remove(ino posix.Ino) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.records.Delete(r.files[ino].record)
	delete(r.files, ino)
}

func (r *refusals) list() map[posix.Ino]refusal {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.files)
}

// inheritRefusals needs the inherited names, because a write that was in progress has a record without a path.
func (s *succession) inheritRefusals() {
	s.refused = refusals{records: s.records.Refused, files: map[posix.Ino]refusal{}}
	for _, r := range s.records.Refused.List() {
		ino := posix.Ino(r.Numbers[0])
		name, _ := s.findPath(ino)
		s.refused.add(ino, cmp.Or(r.Text, name))
		s.records.Refused.Delete(r.Ref)
	}
}

// RefuseWrite notes that a write to a stale file fails.
func (s *succession) RefuseWrite(node uint64) {
	ino := posix.Ino(node & inoMask)
	name, _ := s.findPath(ino)
	s.refused.add(ino, name)
}

// ListRefused returns the paths of the files that lack a write because its descriptor has died with an earlier process.
// It must follow [FS.KeepRecords].
func (f *FS) ListRefused(ctx context.Context) (paths []string) {
	for ino, r := range f.succession.refused.list() {
		if f.cfg.Volume.IsDeleted(ctx, ino) {
			continue
		}

		// A temporary file may have been renamed into the results since.
		name, known := f.succession.findPath(ino)
		if !known {
			name = r.path
		}
		paths = append(paths, name)
	}
	return paths
}
