// Package ioprofile records the requests that a FUSE mount serves, for 'benchfs mount --profile'. A
// [Recorder] counts them in bounded memory and saves a [Profile], from which internal/job/jobreport
// builds a job's I/O report.
package ioprofile

import (
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// format identifies the layout of a [Profile]. It changes with the meaning of any field.
const format = "benchfs I/O profile 2"

// Profile is what one mount has served. Its JSON encoding is the profile file.
type Profile struct {
	Format  string
	Host    string
	Cluster string // cluster ID
	Final   bool   // saved during the unmount

	Start, End time.Time // of the first and last request; zero if there was none

	// Waiting is the wall-clock time during which at least one request was pending. Causes adds up to at most that.
	Waiting time.Duration
	Causes  Breakdown
	Peers   [NumCauses]Peer
	CPU     CPUTime // in the intervals with any waiting

	Total   Usage
	Classes [NumClasses]SizeStats
	Ops     map[string]OpStats // by operation name

	ReadSizes, WriteSizes [len(SizeLimits) + 1]SizeStats

	Step     time.Duration // length of a sample
	Timeline []Sample      // from Start; a request counts when it completes

	Files, Dirs []Entry // the busiest ones, unordered
	Pruned      bool    // there were too many to track, so their counts are lower bounds
}

// Peer is the node whose calls have spent the most time on a cause.
type Peer struct {
	Addr  string  `json:",omitempty"`
	Share float64 `json:",omitempty"` // of the time that all calls have spent on it
}

// OpStats describes the requests of one operation.
type OpStats struct {
	Count     int64
	Failed    int64         // with EIO, ENOSPC or the like; ENOENT is an ordinary answer
	Time, Max time.Duration // sum and maximum of their durations
}

// SizeLimits are the exclusive upper limits of the request size classes, in bytes. A last class has
// no limit.
var SizeLimits = [...]int64{64, 512, 4 << 10, 32 << 10, 256 << 10}

// SizeStats describes the requests of one class.
type SizeStats struct{ Count, Bytes int64 }

// Sample is one interval of the timeline.
type Sample struct {
	ReadBytes  int64 `json:"R,omitempty"`
	WriteBytes int64 `json:"W,omitempty"`
	Metadata   int64 `json:"M,omitempty"` // requests that do not touch file data
}

// Usage sums up requests.
type Usage struct {
	Requests, ReadBytes, WriteBytes int64
	Time                            time.Duration // sum of their durations
}

// Add adds v to u.
func (u *Usage) Add(v Usage) {
	u.Requests += v.Requests
	u.ReadBytes += v.ReadBytes
	u.WriteBytes += v.WriteBytes
	u.Time += v.Time
}

// Entry is the usage of a file, or of a directory and the files directly in it.
type Entry struct {
	Path string // from the mount point; quoted unless printable
	Usage
	Causes Breakdown // its share of the waiting, before the correction by CPU time
}

// Parse decodes a profile file. It returns an error if data is anything else.
func Parse(data []byte) (*Profile, error) {
	var p Profile
	err := json.Unmarshal(data, &p)

	// The format is checked before the error, since a field of another format may well fail to decode.
	switch {
	case p.Format == "":
		return nil, errors.New("not a profile written by 'benchfs mount --profile'")
	case p.Format != format:
		return nil, fmt.Errorf("unsupported profile format %q; use the version of benchfs that wrote it", p.Format)
	case err != nil:
		return nil, fmt.Errorf("malformed profile: %w", err)
	case p.Step < minStep || p.Step > maxStep || len(p.Timeline) > maxSamples || p.End.Before(p.Start):
		return nil, errors.New("malformed profile: invalid timeline")
	}
	return &p, nil
}

// Printable returns s, quoted if it is not valid UTF-8 or could control a terminal.
func Printable(s string) string {
	if !utf8.ValidString(s) || strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return strconv.Quote(s)
	}
	return s
}
