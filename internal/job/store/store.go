package store

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Source is where the data of a copy comes from. Its methods are safe for concurrent use.
//
// A listing of S3 lacks most attributes. The methods therefore complete the entry that they are given.
type Source interface {
	// CheckUnchanged returns ErrChanged unless the data is still that of e.Version.
	CheckUnchanged(ctx context.Context, e *Entry) error

	// Split divides a large file into at least one range.
	Split(ctx context.Context, e *Entry) ([]Span, error)

	// Read passes a range of a file, or the target of a symlink, to visit. The segments ascend, and start at multiples
	// of SegmentBytes from s.Off. Those within holes may be omitted if e.Sparse is set. Read completes e before the
	// first segment, and returns ErrChanged, possibly after the last, unless the data is that of e.Version.
	Read(ctx context.Context, e *Entry, s Span, visit SegmentFunc) error
}

// SegmentFunc receives the bytes of a file at an offset. It must not retain p.
type SegmentFunc func(off int64, p []byte) error

// Store is a dir.Tree or an s3.Bucket. Paths are relative to its top, which is ".". Its methods are safe for concurrent
// use, and [IsMissing] recognizes their error for a path that does not exist.
type Store interface {
	Source

	// List passes the entries of a directory to visit, a page at a time and in no order. Since a key in S3 can be
	// anything, the caller must check the entries with CheckListed.
	List(ctx context.Context, dir string, visit func([]Entry)) error

	// Stat returns a complete entry, without following a symlink. In S3 it finds no directories.
	Stat(ctx context.Context, name string) (Entry, error)

	// StatDir is Stat for a path that should be a directory. In S3 it reads the marker, which a prefix need not have.
	StatDir(ctx context.Context, name string) (Entry, error)

	// NewTemp returns a value for Piece.Temp in a call of CopyFile.
	NewTemp(e Entry) string

	// CopyFile creates or replaces a small file or a symlink. Its directory must exist.
	CopyFile(ctx context.Context, src Source, p Piece) (Receipt, error)

	// KeepFile is for a file whose contents are up to date. It reports whether its attributes are too, after correcting
	// them if possible.
	KeepFile(ctx context.Context, e Entry) bool

	// Begin starts a large file. With resume, it continues an interrupted copy if it can; in a directory, leftover
	// must name its temporary file. The caller must close the result, also after an error.
	Begin(ctx context.Context, e Entry, resume bool, leftover string) (Upload, error)

	// CopyRange copies a piece that Upload.NewPiece has returned.
	CopyRange(ctx context.Context, src Source, p Piece) (Receipt, error)

	// Commit gives a large file its name, given the receipts of all its ranges in order. It may return ErrRestart.
	Commit(ctx context.Context, e Entry, u Upload, ranges []Receipt) error

	// Discard removes a temporary file or an upload of e, unless temp is empty. It works after cancellation too, and
	// leaves what it cannot remove to a later copy.
	Discard(e Entry, temp string)

	// Check tries what publishing needs on temporary files in dir, which it removes again. It returns what the storage
	// cannot keep, or an error with advice if it cannot be a destination.
	Check(ctx context.Context, dir string) (Limits, error)

	// Identify returns a proof for Probe without writing anything. It lasts until the top changes.
	Identify(ctx context.Context) (Proof, error)

	// PlaceProof returns a proof for Probe that lasts until remove is called. It may create a temporary file in dir.
	PlaceProof(dir string) (p Proof, remove func(), err error)

	// Probe verifies that this host can access the very store from which another host has obtained p. A path such as
	// /tmp names a different directory on each.
	Probe(ctx context.Context, p Proof) error

	// Close releases the descriptor of a directory.
	Close()
}

// Options adapt a store to one kind of copy. The zero value shows all entries as they are, and verifies all data.
type Options struct {
	// External means that the paths of a tree are those of this host, whose kernel may cache their attributes.
	External bool

	// Only, if set, is the one file of the top that List returns.
	Only string
	// Omit has paths that List leaves out, as they are stored.
	Omit []string
	// Drained shows the destination of a drain as the job saw it: without the work area, with names unescaped, and
	// with all attributes already in listings. A change of the ctime alone does not change a version.
	Drained bool
	// Manifest, if set, is that of a drained bucket. Listings take the attributes of unchanged objects from it.
	Manifest manifest.Manifest
	// Steps, if set, is incremented whenever data moves, so that a slow copy can be told from a hung one.
	Steps *atomic.Int64

	// FolderMarkers makes a bucket list the folder markers of other programs as directories, and each name once.
	FolderMarkers bool

	// The remaining options apply to a tree.

	// StableVersions gives each entry its [Entry.StableVersion], as Drained does.
	StableVersions bool
	// FromS3 means that the data comes from S3, so checksums must be MD5 sums.
	FromS3 bool
	// Unverified reads the latest version of a file instead of failing, and does not read copies back. A new file in
	// BenchFS is then written under its final name. All ranges of a file must be copied by this process.
	Unverified bool
	// LinkTop does not follow the top if it is a symlink.
	LinkTop bool
	// Overwrite treats existing files like cp, and leaves syncing to the kernel. Such a copy cannot be resumed.
	Overwrite bool
	// Force makes Overwrite replace files that are not writable.
	Force bool
	// OnPublish, if set, is called when a copy has its final name. Its error is that of the copy.
	OnPublish func(Entry) error
	// OnStream, if set, gets the length in bytes of each read from an entry that has Stream set.
	OnStream func(bytes int64)
}

// CountStep increments o.Steps, if it is set.
func (o *Options) CountStep() {
	if o.Steps != nil {
		o.Steps.Add(1)
	}
}

// ToStored converts the path of an entry to the one under which it is stored.
func (o *Options) ToStored(name string) string {
	if o.Drained {
		return Escape(name)
	}
	return name
}

// ToListed is the inverse of ToStored. It also reports whether a listing shows the entry.
func (o *Options) ToListed(stored string) (name string, visible bool) {
	switch {
	case slices.Contains(o.Omit, stored):
		return "", false
	case o.Drained:
		return Unescape(stored), stored != WorkDir
	}
	return stored, true
}

// Proof identifies a store to another host. It survives a round trip through JSON.
type Proof struct {
	Path  RawString  `json:",omitempty"` // must exist
	Ctime posix.Time `json:",omitempty"` // must be that of Path, unless it is 0
}

// Piece is a small file, or a range of a large one. It survives a round trip through JSON.
type Piece struct {
	File Entry // has the same path on both sides
	Span Span
	Temp RawString `json:",omitempty"` // path of the temporary file, or ID of the multipart upload
	Part int       `json:",omitempty"` // number of the range, from 1

	// Reuse means that the destination may already hold these bytes, so they are compared first.
	Reuse bool `json:",omitempty"`
	// ReuseOnly makes CopyRange stop after that comparison.
	ReuseOnly bool `json:",omitempty"`
	// Sum is a checksum that is already known, and saves a read: that of the source for a copy to a directory, and
	// that of the existing part for a copy to S3.
	Sum string `json:",omitempty"`

	Output Output `json:"-"` // see Upload.Output
}

// Receipt is the result of copying a [Piece]. It survives a round trip through JSON.
type Receipt struct {
	Sum        string `json:",omitempty"` // of the source, in a copy to a directory
	ETag       string `json:",omitempty"` // of an uploaded part
	Skipped    bool   `json:",omitempty"` // the destination already held the bytes
	Unverified bool   `json:",omitempty"` // the source is an object without a usable checksum

	Blocks blocksum.Sums `json:",omitempty"` // of the source, in an export that asks for them
}

// Upload is a large file under construction.
type Upload struct {
	Temp   string // see Piece.Temp
	Reused bool   // it is from an interrupted copy

	ETags  map[int]string // of the parts that S3 already has, by number
	Output Output         // the open file, if all ranges are written by this process
}

// Output is an open file, which only the store that has opened it can write.
type Output interface {
	// Release closes the file.
	Release()
}

// NewPiece returns the piece for the range s of e, whose index among the ranges counts from 0.
func (u Upload) NewPiece(e Entry, index int, s Span) Piece {
	part := index + 1
	return Piece{
		File: e, Span: s, Temp: RawString(u.Temp), Part: part, Reuse: u.Reused,
		Sum: u.ETags[part], Output: u.Output,
	}
}

// Close releases the descriptor that u may hold. It keeps what a later copy can resume.
func (u Upload) Close() {
	if u.Output != nil {
		u.Output.Release()
	}
}

var (
	// BeforeWrite precedes each write of file data.
	BeforeWrite   = failpoint.New("stage.write.before")
	beforePublish = failpoint.New("stage.publish.before")
)

// CheckMayPublish directly precedes the step that gives a file its name. A canceled task may have been given to another
// worker long ago, and must not replace what has been written since.
func CheckMayPublish(ctx context.Context) error {
	if err := beforePublish.Pass(); err != nil {
		return err
	}
	return ctx.Err()
}

// ReadAll returns the contents of a file, which must fit into memory, or the target of a symlink.
func ReadAll(ctx context.Context, s Store, name string) ([]byte, error) {
	e, err := s.Stat(ctx, name)
	if err != nil {
		return nil, err
	}

	var data []byte
	e.Sparse = false
	err = s.Read(ctx, &e, Span{Len: e.Size}, func(_ int64, p []byte) error {
		data = append(data, p...)
		return nil
	})
	return data, err
}

// ListOnly implements [Options.Only].
func ListOnly(ctx context.Context, s Store, name string, visit func([]Entry)) error {
	e, err := s.Stat(ctx, name)
	if err != nil {
		return err
	}

	visit([]Entry{e})
	return nil
}
