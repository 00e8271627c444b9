package mountproc

import (
	"encoding/gob"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/benchfs/benchfs/internal/mount/activity"
)

// lastReport is what a mount whose agent has died leaves in its control directory, for the next agent.
type lastReport struct {
	Writers     []activity.Writer
	Uncommitted []string
}

const lastReportName = "mount.report"

func saveLastReport(dir string, writers []activity.Writer) error {
	// The tracker still uses the original descriptor.
	journal, err := os.Open(fmt.Sprint("/proc/self/fd/", journalFD))
	if err != nil {
		return err
	}
	defer journal.Close()

	f, err := os.Create(filepath.Join(dir, lastReportName))
	if err != nil {
		return err
	}
	err = gob.NewEncoder(f).Encode(lastReport{writers, activity.ReadJournal(journal)})
	return errors.Join(err, f.Close())
}

// ReadLastReport returns the writers and the uncommitted paths of a mount that has ended with its agent. It returns
// nothing if the mount could not save them in dir, its [Process].ControlDir.
func ReadLastReport(dir string) (writers []activity.Writer, uncommitted []string) {
	f, err := os.Open(filepath.Join(dir, lastReportName))
	if err != nil {
		return nil, nil
	}
	defer f.Close()
	var r lastReport
	_ = gob.NewDecoder(f).Decode(&r) // a partial file leaves r empty
	return r.Writers, r.Uncommitted
}
