package publish

import (
	"context"
	"fmt"
	"strings"
	"unicode"

	"github.com/benchfs/benchfs/internal/job/store"
)

// ownerFile has the id and the description of the latest drain. It tells a job that has lost the destination to whom;
// see [TakenError]. Fencing does not rely on it, so no failure to use it is an error. It is separate from the lock
// file, because a job may notice a takeover only after the newcomer has ended.
const ownerFile = store.WorkDir + "/owner"

// unknownJob stands in for a description that is missing.
const unknownJob = "another job"

// maxDescription is in bytes.
const maxDescription = 300

func (d *Dest) writeOwner(ctx context.Context, description string) {
	if description == "" {
		return
	}
	_ = d.backend.write(ctx, ownerFile, fmt.Appendf(nil, "%s %s\n", d.lockFile.job, description))
	if tr, ok := d.backend.(*tree); ok {
		_ = tr.chmod(ownerFile, 0o644) // for the jobs of other users
	}
}

// readOwner returns an empty id if the owner is not known.
func (d *Dest) readOwner(ctx context.Context) (_ jobID, description string) {
	data, _ := readFile(ctx, d.backend, ownerFile)
	line := strings.TrimSpace(string(data[:min(len(data), maxDescription)]))
	job, description, ok := strings.Cut(line, " ")

	// Another user may have written the text, and it goes to a terminal.
	if !ok || strings.ContainsFunc(description, unicode.IsControl) {
		return "", unknownJob
	}
	return jobID(job), description
}

// describeJob returns how messages name a job that has a lock file here.
func (d *Dest) describeJob(ctx context.Context, job jobID) string {
	if owner, description := d.readOwner(ctx); owner == job {
		return description
	}
	return unknownJob
}

// TakenError is an [ErrSuperseded] whose cause is known to be another job. A plain ErrSuperseded may also be the work
// of a successor within the same job, of a command such as 'benchfs drain undo', or of a job that has left no trace.
type TakenError struct{ by string }

func (e TakenError) Error() string { return e.by + " has taken over this destination" }

// Unwrap returns [ErrSuperseded].
func (TakenError) Unwrap() error { return ErrSuperseded }

// explainTakeover returns the error for a job that has lost the destination.
func (d *Dest) explainTakeover(ctx context.Context, loser jobID) error {
	if !loser.isDrain() {
		return ErrSuperseded
	}
	if owner, description := d.readOwner(ctx); owner != "" && owner != loser {
		return TakenError{description}
	}

	// The other job may have failed to write the owner file, or have yet to. While it runs, it has a lock file.
	items, _ := d.backend.listItems(ctx) // without a listing, the cause stays unknown
	if owner := findOwner(items).job; owner != "" && owner != loser {
		return TakenError{unknownJob}
	}
	return ErrSuperseded
}
