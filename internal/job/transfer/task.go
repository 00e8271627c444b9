package transfer

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// Worker runs tasks, usually on another node. Implementations must be comparable.
type Worker interface {
	// Do runs a task, and must allow concurrent calls. An error means that the worker is lost; the failure of a file is
	// part of the result. When ctx ends, the task must be canceled wherever it runs.
	Do(ctx context.Context, t Task) (Result, error)
}

// Task is a unit of work. It is opaque to callers, survives a round trip through JSON, and holds no credentials.
type Task struct {
	Op op
	sides
	Proof    store.Proof   `json:",omitzero"`  // for opProbe
	Duration time.Duration `json:",omitempty"` // for opYield
	Pieces   []piece       `json:",omitempty"`
}

// sides tells a worker which stores to open. Neither field is set in a transfer that stays in one process.
type sides struct {
	Import *Route          `json:",omitempty"`
	Export *store.Location `json:",omitempty"` // each piece has its own source
}

func (s sides) isFromS3() bool { return s.Import != nil && s.Import.Source.IsS3() }
func (s sides) isToS3() bool   { return s.Export != nil && s.Export.IsS3() }
func (s sides) needsMD5() bool { return s.isFromS3() || s.isToS3() }

// Result is the response to a [Task]. It survives a round trip through JSON.
type Result struct {
	Outcomes []outcome `json:",omitempty"` // one per piece
	Steps    int64     `json:",omitempty"` // for a ping: increases while the worker makes progress
}

type op string

const (
	opPing      op = "ping"
	opProbe     op = "probe"      // check that the worker sees the same external store as the coordinator
	opYield     op = "yield"      // see Yield
	opCopyFile  op = "copy-file"  // copy a small file or a symlink, and give it its name
	opCopyRange op = "copy-range" // copy a range of a large file into Temp
	opSumSource op = "sum-source" // checksum a range of the source
	opSumDest   op = "sum-dest"   // checksum a range of Other, or else of Temp, or else of the destination file
)

// piece is a small file, or a range of a large one.
type piece struct {
	store.Piece

	// These are set only in an export.
	From  *snapshotRange `json:",omitempty"`
	Other *store.Entry   `json:",omitempty"` // see Item.Compare
}

// outcome is the result of a piece.
type outcome struct {
	store.Receipt
	Error string        `json:",omitempty"`
	Kinds []string      `json:",omitempty"` // the keys of errorKinds that the error matches
	Errno syscall.Errno `json:",omitempty"`

	cause error // the error itself, if the worker is in this process
}

// errorKinds has the errors that callers test for, by their names on the wire.
var errorKinds = map[string]error{
	"broken":      snapshot.ErrBroken,
	"offline":     snapshot.ErrOffline,
	"lost":        snapshot.ErrLost,
	"unavailable": client.ErrUnavailable,
	"changed":     store.ErrChanged,
	"checksum":    store.ErrChecksum,
}

func newOutcome(r store.Receipt, err error) outcome {
	if err == nil {
		return outcome{Receipt: r}
	}

	o := outcome{Error: store.DescribeError(err), cause: err}
	for name, kind := range errorKinds {
		if errors.Is(err, kind) {
			o.Kinds = append(o.Kinds, name)
		}
	}

	// A response from S3 does not survive the trip, so it becomes the errno that package store treats alike.
	switch {
	case errors.As(err, &o.Errno):
	case store.IsFull(err):
		o.Errno = syscall.ENOSPC
	case store.IsDenied(err):
		o.Errno = syscall.EACCES
	case store.IsUnavailable(err):
		o.Errno = syscall.EHOSTDOWN
	}
	return o
}

func (o *outcome) err() error {
	if o.Error == "" || o.cause != nil {
		return o.cause
	}

	err := &textError{text: o.Error}
	for _, name := range o.Kinds {
		if kind, ok := errorKinds[name]; ok {
			err.matches = append(err.matches, kind)
		}
	}
	if o.Errno != 0 {
		err.matches = append(err.matches, o.Errno)
	}
	return err
}

// textError is a complete message that matches other errors without repeating their text.
type textError struct {
	text    string
	matches []error
}

func (e *textError) Error() string   { return e.text }
func (e *textError) Unwrap() []error { return e.matches }
