package drainoracle

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
)

// eventsFile is at the top of the drained directory. Programs only append to it.
const eventsFile = "events"

func (p *program) drawEvent() []request {
	open, ok := p.drawOpen(topDir+"/"+eventsFile, unix.O_WRONLY|unix.O_APPEND)
	if !ok {
		return nil
	}
	write := request{Op: opAppend, Handle: open.Handle, Data: p.drawData(1 + p.rand.IntN(200))}
	return []request{open, write, {Op: opClose, Handle: open.Handle}}
}

// absence is a name that the reader has not found.
type absence struct {
	name string
	interval
}

// reader is a person who watches the destination of a running job, knows nothing of rounds, and never tries again.
type reader struct {
	destination destination
	stored      atomic.Pointer[tree] // the latest sample, whose names it looks for

	// These belong to run until it returns.
	lookups  int
	absences []absence
	events   *os.File // stays open, as in 'tail -f'
	followed []byte
	err      error // of following
}

func (r *reader) run(ctx context.Context) {
	for pause := time.Duration(0); backoff.Sleep(ctx, pause); {
		start := time.Now()
		r.lookUpSome()
		r.follow()

		// The job needs the CPUs, and a lookup costs far more on some storage than on other.
		pause = min(5*time.Millisecond+20*time.Since(start), 200*time.Millisecond)
	}
}

// lookUpSome looks for the files that change most often, and for a few others in the random order of a map.
func (r *reader) lookUpSome() {
	others := 4
	_, isS3 := r.destination.(*bucket)
	for name, e := range *r.stored.Load() {
		if isS3 && isDir(e.Mode) || strings.HasPrefix(name, survivorsPrefix) {
			continue
		}
		if name != eventsFile && name != "log" && name != "table" {
			others--
			if others < 0 {
				continue
			}
		}

		r.lookups++
		begin := now()
		if r.destination.lacks(name) {
			r.absences = append(r.absences, absence{decodeName(name), interval{begin, now()}})
		}
	}
}

func (r *reader) follow() {
	dir, ok := r.destination.(directory)
	if !ok || r.err != nil {
		return
	}

	if r.events == nil {
		f, err := os.Open(path.Join(string(dir), eventsFile))
		if errors.Is(err, fs.ErrNotExist) {
			return
		}
		r.events = f
	}

	var data []byte
	data, r.err = io.ReadAll(r.events)
	r.followed = append(r.followed, data...)
}

// checkReader needs the job and the reader to have stopped.
func (j *job) checkReader() {
	r := &j.reader
	j.counts.add(lookups, r.lookups)
	j.findings = append(j.findings, j.evidence.checkAbsences(r.absences)...)
	if r.events == nil {
		return
	}
	defer r.events.Close()
	if !j.evidence.keepsFile(topDir + "/" + eventsFile) {
		return
	}

	// The samples show whether the file under the name is right.
	want := readFile(r.events.Name())
	r.follow()
	j.counts.add(logsFollowed, 1)
	if r.err != nil || string(r.followed) != want {
		j.report(followerMisled, "got %d bytes, unlike the file's %d; error %v", len(r.followed), len(want), r.err)
	}
}

// keepsFile reports whether a path has led to one file ever since it first existed. The programs can replace the whole
// drained directory.
func (h *history) keepsFile(name string) bool {
	s := h.initial
	for _, c := range h.calls {
		before := s.lookup(name)
		s = s.apply(c)
		if before != 0 && s.lookup(name) != before {
			return false
		}
	}
	return true
}

// checkAbsences reports the names that were absent although each state that the destination could show has them. No
// system call puts a file in the place of a directory, so a change between those two counts as a removal.
func (e *evidence) checkAbsences(absences []absence) (found []finding) {
	type suspect struct {
		absence
		floor           int64
		wasDir, wasFile bool
	}
	var suspects []*suspect
	for _, a := range absences {
		// In S3 the reader has asked for an object, which a directory of that name is not.
		suspects = append(suspects, &suspect{absence: a, floor: e.findFloor(a.begin), wasFile: e.storage.IsS3})
	}

	for in := range e.listInstants() {
		if len(suspects) == 0 {
			break
		}
		suspects = slices.DeleteFunc(suspects, func(s *suspect) bool {
			if in.end < s.floor || in.begin > s.end {
				return false
			}
			file := in.lookup(path.Join(topDir, s.name))
			s.wasDir = s.wasDir || isDir(in.state[file].mode)
			s.wasFile = s.wasFile || !isDir(in.state[file].mode)
			return file == 0 || s.wasDir && s.wasFile
		})
	}

	for _, s := range suspects {
		found = append(found, finding{nameAbsent, fmt.Sprintf("%q, from %v", s.name, s.interval)})
	}
	return found
}
