package attach

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"syscall"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// PlanDestination returns the attachment through which released files are read from a drain's destination. It is never
// published. The arguments are as for [stage.PlanDestination].
func PlanDestination(ctx context.Context, l store.Location, proofDir string) (*Attachment, error) {
	source, err := stage.PlanDestination(ctx, l, proofDir)
	if err != nil {
		return nil, err
	}
	return &Attachment{Source: source, Secret: stage.DestinationSecret(l)}, nil
}

// nameRecord returns an attribute of the root, the one directory that a job cannot remove.
func nameRecord(i int) string { return posix.XattrSyncStatePrefix + "source" + strconv.Itoa(i) }

// Record notes in the cluster that stubs may name a, so that the job's later coordinators serve it too. The record
// includes the secret, so the cluster must be the job's own, which has no restricted clients. Calls may be repeated,
// but not concurrent.
func (a *Attachment) Record(fsys *client.FS) error {
	recorded, err := ListRecorded(fsys)
	if err != nil || slices.ContainsFunc(recorded, a.HasSameID) {
		return err
	}
	text, err := json.Marshal(a)
	if err != nil {
		return err
	}
	if err := fsys.Setxattr("/", nameRecord(len(recorded)), text, 0); err != nil {
		return fmt.Errorf("record a source of released files: %w", err)
	}
	return nil
}

// HasSameID reports whether a and other serve the same stubs.
func (a *Attachment) HasSameID(other *Attachment) bool { return a.Secret == other.Secret }

// ListRecorded returns what has been passed to [Attachment.Record].
func ListRecorded(fsys *client.FS) (recorded []*Attachment, _ error) {
	for {
		text, err := fsys.Getxattr("/", nameRecord(len(recorded)))
		if errors.Is(err, syscall.ENODATA) {
			return recorded, nil
		}

		a := new(Attachment)
		if err == nil {
			err = json.Unmarshal(text, a)
		}
		if err != nil {
			return nil, fmt.Errorf("list the sources of released files: %w", err)
		}
		recorded = append(recorded, a)
	}
}
