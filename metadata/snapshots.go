package metadata

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/vfs"
)

var (
	beforeSnapshotSync   = failpoint.New("metadata.snapshot.before-sync")
	beforeSnapshotRename = failpoint.New("metadata.snapshot.before-rename")
	afterSnapshotRename  = failpoint.New("metadata.snapshot.after-rename")
)

const (
	snapshotSuffix = ".snapshot"
	keptSnapshots  = 2
	footerBytes    = 8 // length of the description before it, and the checksum of all before that
)

// snapshotStore keeps the two newest snapshots, one file each: the state, its description in JSON, a footer.
// It implements [raft.SnapshotStore].
type snapshotStore struct {
	fs    vfs.FS
	check func(error) error // tells the log's disk of a failed sync
	dir   string
	log   *zap.Logger

	last    uint64   // log index of the newest snapshot that was whole when the store was opened, 0 if there was none
	damaged []damage // snapshots that were not

	mu     sync.Mutex    // held while files come and go
	older  atomic.Uint64 // log index of the older snapshot, 0 while there is none
	newest atomic.Int64  // bytes of the newest snapshot
}

// damage is a snapshot whose content is not what was written.
type damage struct {
	name  string
	index uint64
	err   error
}

// openSnapshots removes what a crash left half written in dir, and reads all the rest.
func openSnapshots(d *disk, dir string, log *zap.Logger) (*snapshotStore, error) {
	s := &snapshotStore{fs: d.FS, check: d.check, dir: dir, log: log}
	entries, err := d.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		id, ok := strings.CutSuffix(e.Name(), snapshotSuffix)
		if !ok {
			err = d.Remove(filepath.Join(dir, e.Name()))
		} else {
			err = s.examine(id)
		}
		if err != nil {
			return nil, err
		}
	}
	return s, nil
}

// examine notes whether a snapshot is whole.
func (s *snapshotStore) examine(id string) error {
	_, from, err := s.Open(id)
	if err == nil {
		err = from.Close()
	}
	var term, index uint64
	if _, e := fmt.Sscanf(id, "%d-%d", &term, &index); e != nil {
		return fmt.Errorf("snapshot %s: its name is not TERM-INDEX", id)
	}
	if errors.Is(err, ErrDamaged) {
		s.damaged = append(s.damaged, damage{s.path(id), index, err})
		return nil
	}
	s.last = max(s.last, index)
	return err
}

// List describes the snapshots, newest first. Damaged ones are left out unless there are no others.
func (s *snapshotStore) List() ([]*raft.SnapshotMeta, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.list()
}

func (s *snapshotStore) list() ([]*raft.SnapshotMeta, error) {
	entries, err := s.fs.ReadDir(s.dir)
	if err != nil {
		return nil, err
	}
	var metas []*raft.SnapshotMeta
	var faults []error
	for _, e := range entries {
		id, ok := strings.CutSuffix(e.Name(), snapshotSuffix)
		if !ok {
			continue
		}
		f, meta, err := s.open(id)
		if err != nil {
			faults = append(faults, err)
			continue
		}
		faults = append(faults, f.Close())
		metas = append(metas, meta)
	}
	if err := errors.Join(faults...); err != nil && len(metas) == 0 {
		return nil, err
	} else if err != nil {
		s.log.Error("snapshot not usable", zap.Error(err))
	}
	slices.SortFunc(metas, func(a, b *raft.SnapshotMeta) int {
		return cmp.Or(cmp.Compare(b.Term, a.Term), cmp.Compare(b.Index, a.Index))
	})
	s.note(metas)
	return metas, nil
}

func (s *snapshotStore) note(metas []*raft.SnapshotMeta) {
	if len(metas) > 0 {
		s.newest.Store(metas[0].Size)
	}
	if len(metas) >= keptSnapshots {
		s.older.Store(metas[keptSnapshots-1].Index)
	}
}

func (s *snapshotStore) path(id string) string { return filepath.Join(s.dir, id+snapshotSuffix) }

// open opens a snapshot's file and reads its description.
func (s *snapshotStore) open(id string) (_ vfs.File, _ *raft.SnapshotMeta, err error) {
	f, err := s.fs.OpenFile(s.path(id), os.O_RDONLY, 0)
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(fmt.Errorf("snapshot %s: %w", s.path(id), err), f.Close())
		}
	}()
	size, err := f.Size()
	if err != nil {
		return nil, nil, err
	}
	var footer [footerBytes]byte
	if size < footerBytes {
		return nil, nil, fmt.Errorf("%w: it ends at byte %d", ErrDamaged, size)
	}
	if _, err := f.ReadAt(footer[:], size-footerBytes); err != nil && !errors.Is(err, io.EOF) {
		return nil, nil, err
	}
	n := int64(binary.LittleEndian.Uint32(footer[:4]))
	if n > size-footerBytes || n > 1<<20 {
		return nil, nil, fmt.Errorf("%w at byte %d", ErrDamaged, size-footerBytes)
	}
	b := make([]byte, n)
	if _, err := f.ReadAt(b, size-footerBytes-n); err != nil && !errors.Is(err, io.EOF) {
		return nil, nil, err
	}
	meta := new(raft.SnapshotMeta)
	if err := json.Unmarshal(b, meta); err != nil || meta.Size != size-footerBytes-n {
		return nil, nil, fmt.Errorf("%w at byte %d", ErrDamaged, size-footerBytes-n)
	}
	return f, meta, nil
}

// Open returns the state in a snapshot, after it has compared the checksum of the whole.
func (s *snapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	f, meta, err := s.open(id)
	if err != nil {
		return nil, nil, err
	}
	if err := verify(f); err != nil {
		return nil, nil, errors.Join(fmt.Errorf("snapshot %s: %w", s.path(id), err), f.Close())
	}
	return meta, struct {
		io.Reader
		io.Closer
	}{io.NewSectionReader(f, 0, meta.Size), f}, nil
}

func verify(f vfs.File) error {
	size, err := f.Size()
	if err != nil {
		return err
	}
	sum := crc32.New(castagnoli)
	if _, err := io.CopyBuffer(sum, io.NewSectionReader(f, 0, size-4), make([]byte, 1<<20)); err != nil {
		return err
	}
	var want [4]byte
	if _, err := f.ReadAt(want[:], size-4); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if binary.LittleEndian.Uint32(want[:]) != sum.Sum32() {
		return fmt.Errorf("%w: bytes 0 to %d do not have their checksum", ErrDamaged, size-4)
	}
	return nil
}

// Create begins a snapshot.
func (s *snapshotStore) Create(version raft.SnapshotVersion, index, term uint64, conf raft.Configuration, confIndex uint64, _ raft.Transport) (raft.SnapshotSink, error) {
	k := &sink{store: s, meta: raft.SnapshotMeta{
		Version: version, ID: fmt.Sprintf("%d-%d", term, index), Index: index, Term: term, Configuration: conf, ConfigurationIndex: confIndex,
	}}
	var err error
	k.f, err = s.fs.OpenFile(s.path(k.meta.ID)+".tmp", os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	return k, err
}

// sink is a snapshot being written. What goes wrong before it has its name harms no one: the log is still there.
type sink struct {
	store *snapshotStore
	f     vfs.File
	meta  raft.SnapshotMeta
	end   int64
	sum   uint32
	over  bool // closed or cancelled: Raft closes once more

	unsynced int // bytes
}

func (k *sink) ID() string { return k.meta.ID }

// syncEvery keeps the log, which is on the same disk, from waiting behind a whole snapshot.
const syncEvery = 4 << 20

// Write implements [io.Writer].
func (k *sink) Write(p []byte) (int, error) {
	n, err := k.f.WriteAt(p, k.end)
	k.sum = crc32.Update(k.sum, castagnoli, p[:n])
	k.end += int64(n)
	if k.unsynced += n; err == nil && k.unsynced >= syncEvery {
		k.unsynced = 0
		err = k.store.check(k.f.Sync())
	}
	return n, err
}

// Cancel throws the snapshot away.
func (k *sink) Cancel() error {
	if k.over {
		return nil
	}
	k.over = true
	return errors.Join(k.f.Close(), k.store.fs.Remove(k.store.path(k.meta.ID)+".tmp"))
}

// Close makes the snapshot durable and removes those that are too old.
func (k *sink) Close() error {
	if k.over {
		return nil
	}
	if err := k.finish(); err != nil {
		return errors.Join(err, k.Cancel())
	}
	k.over = true
	if err := k.f.Close(); err != nil {
		return err
	}
	k.store.mu.Lock()
	defer k.store.mu.Unlock()
	if err := k.publish(); err != nil {
		return err
	}
	return k.store.reap()
}

func (k *sink) finish() error {
	k.meta.Size = k.end
	b, err := json.Marshal(k.meta)
	if err != nil {
		return err
	}
	b = binary.LittleEndian.AppendUint32(b, uint32(len(b)))
	if _, err := k.Write(b); err != nil {
		return err
	}
	if _, err := k.Write(binary.LittleEndian.AppendUint32(nil, k.sum)); err != nil {
		return err
	}
	if err := beforeSnapshotSync.Pass(); err != nil {
		return err
	}
	return k.store.check(k.f.Sync())
}

func (k *sink) publish() error {
	s, name := k.store, k.store.path(k.meta.ID)
	if err := beforeSnapshotRename.Pass(); err != nil {
		return err
	}
	if err := s.fs.Rename(name+".tmp", name); err != nil {
		return err
	}
	if err := s.check(s.fs.SyncDir(s.dir)); err != nil {
		return err
	}
	return afterSnapshotRename.Pass()
}

func (s *snapshotStore) reap() error {
	metas, err := s.list()
	if err != nil {
		return err
	}
	for _, m := range metas[min(len(metas), keptSnapshots):] {
		if err := s.fs.Remove(s.path(m.ID)); err != nil {
			return err
		}
	}
	return nil
}
