package delegation

import "github.com/benchfs/benchfs/internal/model/command"

// TakeReport returns the state to commit. The caller must retry until it is committed or the session ends, because
// the writes and closes in it are not reported again.
func (d *Delegation) TakeReport() command.WriteReport {
	r := command.WriteReport{Ino: d.cfg.Ino, Generation: d.grant.Generation, Abandon: d.abandoned}
	d.unsynced.take(&r)
	r.Appending = d.appends.split != 0

	// Buffered writes are left out. The committed size must never cover data that the chunk servers lack.
	if a := &d.attrs; a.unreported {
		r.Modified = true
		r.End = a.end
		r.Blocks = a.blocks.total()
		r.Mtime = a.mtime
		r.Version = a.writeVersion
		a.unreported = false
		a.reported = max(a.reported, a.end)
	}

	// The leader drops the delegation with the last handle that it knows of. If the file has no users, the grant must
	// therefore end here too, or an open that follows would write under it. If it has, they may all be calls or
	// buffers, which the leader does not count, so one close stays behind for them.
	r.Closes = d.closes
	if d.users == 0 {
		d.stop(d.grant.ID)
	} else if r.Closes > 0 {
		r.Closes--
	}
	d.closes -= r.Closes

	// After a return or an abort, the leader takes the size as final and ignores further reports. A mutation that is
	// still in progress would be acknowledged to the application, but lie past the end of the file.
	if d.active == 0 {
		r.Return = d.stopped
		r.Abort = d.failed
	}
	return r
}

// FinishReport records that r was committed at the given metadata version.
func (d *Delegation) FinishReport(r *command.WriteReport, version uint64) Actions {
	d.released = max(d.released, r.Return)

	// While the report was in flight, a new generation may have begun, about which it says nothing. Or further writes
	// may have been recorded, which the leader's attributes still lack.
	if r.Generation == d.grant.Generation {
		d.attrs.committed = max(d.attrs.committed, r.End)
		if r.Modified && !d.attrs.unreported {
			d.attrs.cleanAt = version
			d.unsynced.reset() // the leader tracks them from here on
		}
	}

	// These make the leader fence the file, which changes the generation and perhaps the size in ways that we cannot
	// predict.
	if r.Abort || r.Abandon != 0 {
		return InvalidateAttrs
	}
	return 0
}

// IsClean reports whether all recorded writes are committed.
func (d *Delegation) IsClean() bool { return d.attrs.cleanAt != uncommitted }

// MustReportForSync reports whether an fsync, having flushed the file's chains, must also commit a report.
func (d *Delegation) MustReportForSync(losses Losses) bool {
	// If this client died before the last close was committed, the file would pass for incomplete.
	if d.users == 0 {
		return true
	}

	// If only the times have changed, fsync can spare the commit: should this client die, size recovery takes them
	// from the chunks. Writes that a power failure may have undone must reach the leader, which verifies them.
	hasGrown := d.attrs.end > d.attrs.committed
	return !d.IsClean() && (hasGrown || d.mayHaveLost(losses, 0))
}
