package oldstage

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"io/fs"
	"os"
	"path"

	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Worker runs tasks, usually on another node.
type Worker interface {
	// Do runs a task, and must allow concurrent calls. An error means that the worker is lost; the
	// failure of a file is part of the result. When ctx ends, the task must be canceled wherever it
	// runs.
	Do(ctx context.Context, t Task) (Result, error)
}

// Task is a unit of work. It is opaque to callers, survives a round trip through JSON, and holds no
// credentials.
type Task struct {
	Op     op
	Route  route   `json:",omitzero"`
	Pieces []piece `json:",omitempty"`
}

// Result is the response to a [Task]. It survives a round trip through JSON.
type Result struct {
	Outcomes []outcome `json:",omitempty"` // one per piece
	Steps    int64     `json:",omitempty"` // for a ping: increases while the worker makes progress
}

type op string

const (
	opPing      op = "ping"
	opProbe     op = "probe"      // check that the worker sees the same external side as the coordinator
	opCopyFile  op = "copy-file"  // copy and publish a small file or a symlink
	opCopyRange op = "copy-range" // copy a range of a large file into Temp
	opSumSource op = "sum-source" // checksum a range of the source file
	opSumDest   op = "sum-dest"   // checksum a range of Temp, or else of the destination file
)

// route is a [Spec] with the settings that all workers must agree on.
type route struct {
	Out            bool
	Path, External rawString
	S3             s3client.Config `json:",omitzero"`

	Only             rawString   `json:",omitempty"` // if set, the one file of the source directory that is copied
	Mounts, Excluded []rawString `json:",omitempty"` // see JobPaths
	Drained          []rawString `json:",omitempty"` // likewise
	Drain            bool        `json:",omitempty"` // to or from the destination of a drain
}

func (r route) isS3() bool { return r.S3.Endpoint != "" }

// rawString is encoded in base64, because JSON would mangle file names that are not UTF-8.
type rawString string

func (s rawString) MarshalText() ([]byte, error) {
	return base64.StdEncoding.AppendEncode(nil, []byte(s)), nil
}

func (s *rawString) UnmarshalText(text []byte) error {
	b, err := base64.StdEncoding.AppendDecode(nil, text)
	*s = rawString(b)
	return err
}

// entry is a file, directory or object.
type entry struct {
	Path    rawString // relative to the top of the transfer, which is "."
	Mode    fs.FileMode
	Size    int64
	Mtime   posix.Time
	Version string // changes with the contents: an ETag, or the size and timestamps
	Sparse  bool   `json:",omitempty"`
	// As is the path at the destination in stage-out. A copy in a directory then keeps its temporary name, for the
	// coordinator to publish.
	As  rawString `json:",omitempty"`
	Pin *pin      `json:",omitempty"` // only while the job of a drain runs

	// These fields do not reach other nodes.
	id           fileID
	ctime, btime posix.Time
	generation   uint64
	history      history
	hasXattrs    bool
	writing      bool // see [posix.Attr.Writing]
	uid, gid     int
	fullMode     fs.FileMode // Mode with the setuid and setgid bits that it has lost
	followed     bool        // a [view] shows it in place of a symlink
	linked       bool        // has other hard links
	stream       bool        // is copied sequentially until EOF, whatever its Size
	etagIsMD5    bool        // Version is derived from the contents; known only after a HEAD or GET
}

// fileID identifies an inode.
type fileID struct {
	dev uint64
	ino posix.Ino
}

func (e *entry) isPrivate() bool { return !e.linked && e.uid == os.Geteuid() }
func (e *entry) isSpecial() bool { return !e.Mode.IsRegular() && !e.Mode.IsDir() && !e.isSymlink() }
func (e *entry) path() string    { return string(e.Path) }
func (e *entry) name() string    { return path.Base(e.path()) }
func (e *entry) isSymlink() bool { return e.Mode&fs.ModeSymlink != 0 }

// target returns the path at the destination.
func (e *entry) target() string { return string(cmp.Or(e.As, e.Path)) }

// span is a byte range.
type span struct{ Off, Len int64 }

// piece is a small file, or a range of a large one.
type piece struct {
	File entry
	Span span
	Temp rawString `json:",omitempty"` // path of the temporary file, or ID of the multipart upload
	Part int       `json:",omitempty"` // number of the range, from 1
	// Reuse means that the destination may already hold these bytes, so they are compared first.
	Reuse bool `json:",omitempty"`
	// Sum is a checksum that is already known, which saves reading the external side: that of the
	// source from the journal, or the ETag of the destination.
	Sum string `json:",omitempty"`

	out *output // see upload.out
}

// outcome is the result of a piece.
type outcome struct {
	Sum         string `json:",omitempty"`
	ETag        string `json:",omitempty"` // of an uploaded part
	Skipped     bool   `json:",omitempty"` // the destination already held the bytes
	Unverified  bool   `json:",omitempty"` // the source object has no usable checksum
	Offline     bool   `json:",omitempty"` // the error is errOffline
	Unavailable bool   `json:",omitempty"` // the error matches client.ErrUnavailable
	Error       string `json:",omitempty"`

	cause error // of Error, if the worker is in this process
}

func (o *outcome) err() error {
	if o.Error == "" {
		return nil
	} else if o.Offline {
		return errOffline
	} else if o.Unavailable && o.cause == nil {
		return unavailableError(o.Error)
	}
	return cmp.Or(o.cause, errors.New(o.Error))
}

var (
	errChanged  = errors.New("source changed during the copy")
	errSpecial  = errors.New("skipping special file")
	errNotDir   = errors.New("the destination has a file or symbolic link in place of a directory")
	errChecksum = errors.New("checksum mismatch")
)
