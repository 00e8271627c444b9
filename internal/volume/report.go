package volume

import (
	"context"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
)

const maxReportFiles = 1024 // per command

// sendReports commits the reports of writers, in as many commands as their size requires.
func (s *session) sendReports(writers []*writer, reports []command.WriteReport) error {
	first, ranges := 0, 0
	for i := range reports {
		r := &reports[i]
		for ; len(r.Overwrites) > command.MaxOverwrites; r.Overwrites = r.Overwrites[command.MaxOverwrites:] {
			part := command.WriteReport{Ino: r.Ino, Generation: r.Generation}
			part.Overwrites = r.Overwrites[:command.MaxOverwrites]
			if _, err := s.commitReports(part); err != nil {
				return err
			}
		}
		ranges += len(r.Unsynced) + len(r.Overwrites)
		if ranges < command.MaxOverwrites && i+1-first < maxReportFiles && i+1 < len(reports) {
			continue
		}
		version, err := s.commitReports(reports[first : i+1]...)
		if err != nil {
			return err
		}
		for ranges = 0; first <= i; first++ {
			writers[first].finishReport(&reports[first], version)
		}
	}
	return nil
}

func (s *session) commitReports(files ...command.WriteReport) (version uint64, err error) {
	// Closes are not idempotent, so retry indefinitely with the same sequence number.
	res, err := s.mutateWithTimeout(s.ctx, route.Forever, &posix.Cred{}, &command.ReportWrites{Files: files})
	return res.Attr.Version, err
}

// queueUnreported queues a report for every file with unreported writes or closes.
func (s *session) queueUnreported() {
	s.reports.releaseDeferred()
	for _, w := range s.writers.all() {
		if !w.isClean() {
			s.reports.add(w)
		}
	}
}

// flushAborts waits until the leader knows of failed writes. It precedes lock commands, because
// such a write could otherwise arrive after those of the lock's next holder.
func (s *session) flushAborts(ctx context.Context) error {
	n := s.reports.aborts.Load()
	if n == s.reports.abortsFlushed.Load() {
		return nil
	}
	for _, w := range s.writers.all() {
		if err := w.finishAbort(ctx); err != nil {
			return err
		}
	}
	storeMax(&s.reports.abortsFlushed, n)
	return nil
}
