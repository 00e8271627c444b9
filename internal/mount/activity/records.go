package activity

import (
	"cmp"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/base/memstore"
)

// Records is what a tracker leaves for the process that may replace this one. The zero value keeps nothing.
type Records struct{ Writers, Failed *memstore.Table }

// KeepRecords makes a new tracker continue from r, and keep it up to date.
func (t *Tracker) KeepRecords(r Records) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.records = r

	writers := r.Writers.List()
	slices.SortFunc(writers, func(a, b memstore.Record) int { return cmp.Compare(a.Numbers[0], b.Numbers[0]) })
	for _, saved := range writers {
		v := saved.Numbers
		w := Writer{PID: int(v[2]), Parent: int(v[3]), Session: int(v[4]), Path: saved.Text}
		w.opened = time.Unix(0, int64(v[0]))
		t.addWriterLocked(uint32(v[1]), w)
		r.Writers.Delete(saved.Ref)
	}

	for _, saved := range r.Failed.List() {
		t.clearFailureLocked(saved.Text)
		t.failed[saved.Text] = saved.Ref
	}
}

func (t *Tracker) addWriterLocked(tid uint32, w Writer) {
	old, _ := t.writers.Peek(tid)
	w.record = old.record
	t.records.Writers.Replace(&w.record, w.Path,
		uint64(w.opened.UnixNano()), uint64(tid), uint64(w.PID), uint64(w.Parent), uint64(w.Session))
	t.writers.Add(tid, w)
}

func (t *Tracker) addFailureLocked(name string) {
	if _, known := t.failed[name]; !known {
		t.failed[name] = t.records.Failed.Add(name)
	}
}

func (t *Tracker) clearFailureLocked(name string) {
	t.records.Failed.Delete(t.failed[name])
	delete(t.failed, name)
}
