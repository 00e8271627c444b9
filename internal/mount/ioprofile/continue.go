package ioprofile

import (
	"os"
	"time"

	"go.uber.org/zap"
)

// Continue starts from the profile that a mount which has died has left in the file. It must precede all other calls.
// It logs errors, since the job needs the mount more than its profile.
func (r *Recorder) Continue() {
	r.earlier.Restarts = 1
	data, err := os.ReadFile(r.cfg.File)
	var p *Profile
	if err == nil {
		p, err = Parse(data)
	}
	if err != nil {
		r.cfg.Log.Warn("cannot read the I/O profile of the previous mount; starting a new one", zap.Error(err))
		return
	}

	r.earlier = *p
	r.earlier.Restarts++
	if p.Start.IsZero() {
		return
	}

	// The epoch moves back to the first request. Times must not decrease, even if the wall clock has been set back.
	r.started = true
	r.last = p.End.Sub(p.Start)
	r.epoch = time.Now().Add(-max(time.Since(p.Start), r.last))
	r.timeline.step = p.Step
	r.timeline.used = copy(r.timeline.samples[:], p.Timeline)

	r.waiting = stopwatch{since: r.last, total: p.Waiting}
	r.causes = p.Causes
	r.cpu = p.CPU
	r.total = p.Total
	r.classes = p.Classes
	r.readSizes = p.ReadSizes
	r.writeSizes = p.WriteSizes
	r.files.pruned = p.Pruned
	for op, name := range opNames {
		r.ops[op] = p.Ops[name]
	}
}
