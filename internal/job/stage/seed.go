package stage

import (
	"bytes"
	"compress/flate"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Seed is the manifest of what has been staged in: it says which external files were once equal to which files in
// BenchFS. A stage-out to the same place starts from it, and so knows which side has changed a file.
//
// A source may be read-only, or shared by the tasks of a job array. So this manifest is stored in the cluster, in
// numbered extended attributes of a directory. Internal paths are clean and absolute. So are external ones, or they are
// S3 URLs. Only [Seed.Add] may be called concurrently.
type Seed struct {
	fsys    xattrFS
	homes   map[string]*seedHome         // by the internal path of the directory
	entries map[string][]*manifest.Entry // as loaded, by their paths; later ones take precedence
	states  map[manifest.State]bool      // built on first use

	mu sync.Mutex // guards the homes' unsaved entries
}

type xattrFS interface {
	Getxattr(name, attr string) ([]byte, error)
	Setxattr(name, attr string, value []byte, flags int) error
}

// seedHome is a directory that stores a part of a seed.
type seedHome struct {
	next    int // the number of the first attribute that is not known to exist
	unsaved []manifest.Entry
}

// The path of a seed's entry is one of these, followed by the external path.
const (
	copiedPrefix   = "copied"
	excludedPrefix = "excluded"
)

// NewSeed returns an empty seed.
func NewSeed(fsys xattrFS) *Seed {
	return &Seed{fsys: fsys, homes: map[string]*seedHome{}, entries: map[string][]*manifest.Entry{}}
}

func nameSeedXattr(i int) string { return posix.XattrSyncStatePrefix + "seed" + strconv.Itoa(i) }

// Load adds what a directory stores, which takes precedence over all that was loaded before.
func (s *Seed) Load(dir string) error {
	home := &seedHome{}
	for ; ; home.next++ {
		data, err := s.fsys.Getxattr(dir, nameSeedXattr(home.next))
		if isAbsent(err) {
			break
		} else if err != nil {
			return err
		}

		entries, err := decodeSeed(data)
		if err != nil {
			return fmt.Errorf("read the record of what was staged in to %s: %w", filetree.Quote(dir), err)
		}
		for i, e := range entries {
			s.entries[e.Path] = append(s.entries[e.Path], &entries[i])
		}
	}

	// The first directory takes the additions for which there is no nearer home.
	if home.next > 0 || len(s.homes) == 0 {
		s.homes[dir] = home
	}
	return nil
}

// hashParent returns the Origin.Job of an entry. It tells apart the copies of a source that was staged in twice.
func hashParent(internal string) uint64 { return xxhash.Sum64String(path.Dir(internal)) }

// find returns the latest entry that pairs a path with this internal one, or else with any, or nil.
func (s *Seed) find(key, internal string) (latest *manifest.Entry) {
	parent := hashParent(internal)
	for _, e := range s.entries[key] {
		if latest == nil || e.Origin.Job == parent || latest.Origin.Job != parent {
			latest = e
		}
	}
	return latest
}

// Select returns the entries for a stage-out from the directory internal to external, by their relative paths.
func (s *Seed) Select(external, internal string) map[string]*manifest.Entry {
	selected := map[string]*manifest.Entry{}
	prefix := path.Join(copiedPrefix, external) + "/"
	for key := range s.entries {
		if name, isBelow := strings.CutPrefix(key, prefix); isBelow {
			selected[name] = s.find(key, path.Join(internal, name))
		}
	}
	return selected
}

// Covers reports whether an external directory is within what was staged in.
func (s *Seed) Covers(dir string) bool {
	for ; dir != "."; dir = path.Dir(dir) {
		if s.entries[path.Join(copiedPrefix, dir)] != nil {
			return true
		}
		if s.entries[path.Join(excludedPrefix, dir)] != nil || dir == "/" {
			break
		}
	}
	return false
}

// HasState reports whether a file has been recorded in this state, under any path. It must follow all loading.
func (s *Seed) HasState(state manifest.State) bool {
	if s.states == nil {
		s.states = map[manifest.State]bool{}
		for _, entries := range s.entries {
			for _, e := range entries {
				s.states[e.Origin.State] = true
			}
		}
	}
	return s.states[state]
}

// Add records that the external file with this version equals the internal one with the attributes a. Of a directory,
// it records only that it was copied. That takes effect once the seed has been saved and loaded again.
func (s *Seed) Add(external, internal, version string, a *posix.Attr) {
	if a.Mode.IsDir() {
		s.addDir(copiedPrefix, external, internal)
		return
	}
	e := manifest.Entry{Path: path.Join(copiedPrefix, external), Version: version}
	e.Origin.State = manifest.HashState(a)
	s.add(e, internal)
}

func (s *Seed) addDir(prefix, external, internal string) {
	s.add(manifest.Entry{Path: path.Join(prefix, external), Mode: fs.ModeDir}, internal)
}

func (s *Seed) add(e manifest.Entry, internal string) {
	// Repeated transfers would otherwise fill the directory's attributes.
	e.Origin.Job = hashParent(internal)
	if old := s.find(e.Path, internal); old != nil && old.Origin == e.Origin && old.Version == e.Version {
		return
	}

	// The nearest home is loaded last, so only there does the entry take precedence over the one that it replaces.
	dir := internal
	for s.homes[dir] == nil && dir != path.Dir(dir) {
		dir = path.Dir(dir)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.homes[dir].unsaved = append(s.homes[dir].unsaved, e)
}

// seedBatch is how many entries share an attribute, if they fit. A directory has room for the names of about two
// thousand attributes, and so for a few million files.
const seedBatch = 2048

// Save stores the additions.
func (s *Seed) Save() error {
	for dir, home := range s.homes {
		for batch := range slices.Chunk(home.unsaved, seedBatch) {
			if err := s.saveBatch(dir, batch); err != nil {
				return err
			}
		}
		home.unsaved = nil
	}
	return nil
}

func (s *Seed) saveBatch(dir string, entries []manifest.Entry) error {
	data, err := encodeSeed(entries)
	if err != nil {
		return err
	}
	if half := len(entries) / 2; len(data) > posix.XattrSizeMax && half > 0 {
		if err := s.saveBatch(dir, entries[:half]); err != nil {
			return err
		}
		return s.saveBatch(dir, entries[half:])
	}

	// Another process may be appending too. Each attribute belongs to the one that creates it, and is complete in
	// itself, so neither that nor a crash can leave half an entry.
	for home := s.homes[dir]; ; {
		err := s.fsys.Setxattr(dir, nameSeedXattr(home.next), data, unix.XATTR_CREATE)
		if err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
		home.next++
		if err == nil {
			return nil
		}
	}
}

// encodeSeed compresses the entries, since each metadata replica may keep them in memory, and their paths are alike.
func encodeSeed(entries []manifest.Entry) ([]byte, error) {
	data, err := manifest.Encode(manifest.Change{Entries: entries})
	if err != nil {
		return nil, err
	}

	var compressed bytes.Buffer
	w, _ := flate.NewWriter(&compressed, flate.DefaultCompression) // the level is valid
	_, _ = w.Write(data)                                           // Close repeats an error
	err = w.Close()
	return compressed.Bytes(), err
}

func decodeSeed(compressed []byte) ([]manifest.Entry, error) {
	data, err := io.ReadAll(flate.NewReader(bytes.NewReader(compressed)))
	if err != nil {
		return nil, manifest.ErrCorrupt
	}
	change, err := manifest.Decode(data)
	return change.Entries, err
}

// isUnstorable reports whether a failure to save would recur, unlike an outage: the directory cannot take the entries.
func isUnstorable(err error) bool {
	return isAny(err, fs.ErrPermission, errors.ErrUnsupported, syscall.ENOSPC, syscall.EDQUOT, syscall.EROFS)
}

// isAbsent reports whether a failure to read an attribute means that there is none for this user.
func isAbsent(err error) bool {
	return isAny(err, syscall.ENODATA, errors.ErrUnsupported, syscall.ENOENT, syscall.ENOTDIR, syscall.ELOOP,
		syscall.EACCES, syscall.ENAMETOOLONG, syscall.EREMOTE)
}

func isAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}
