package raftstore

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

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/vfs"
)

var (
	beforeSnapshotSync   = failpoint.New("metadata.snapshot.before-sync")
	beforeSnapshotRename = failpoint.New("metadata.snapshot.before-rename")
	afterSnapshotRename  = failpoint.New("metadata.snapshot.after-rename")
)

const (
	snapshotSuffix    = ".snapshot"
	retainedSnapshots = 2 // the fewest with which one may be corrupt
	footerBytes       = 8 // uint32 length of the JSON, then CRC-32C of all preceding bytes
)

// SnapshotStore retains the two newest snapshots. Each is one file that holds the state, its
// [raft.SnapshotMeta] as JSON, and a footer. It may have attached files; see [FileSink]. It
// implements [raft.SnapshotStore].
type SnapshotStore struct {
	fs         vfs.FS
	latchError func(error) error // reports a failed sync to the disk shared with the log
	dir        string
	log        *zap.Logger

	lastValidIndex uint64            // log index of the newest valid snapshot at open, or 0
	corrupt        []corruptSnapshot // found at open

	mu            sync.Mutex    // guards renaming, removing and listing files
	previousIndex atomic.Uint64 // log index of the second newest snapshot, or 0
	newestBytes   atomic.Int64  // size of the newest snapshot, without its attached files

	holds    []*logHold   // guarded by mu
	received atomic.Value // string; attachments.Dir of the last snapshot from another member
}

// footer is the JSON at the end of a snapshot's file. Its Size is that of the state.
type footer struct {
	raft.SnapshotMeta
	attachments
}

// corruptSnapshot describes a snapshot that failed verification.
type corruptSnapshot struct {
	name  string
	index uint64
	err   error
}

// openSnapshots removes temporary files left in dir by a crash and verifies every snapshot.
func openSnapshots(d *disk, dir string, log *zap.Logger) (*SnapshotStore, error) {
	// Snapshots bypass d, which fails for good after a write error. A snapshot that does not fit on the disk must
	// not stop the node, since the log still has its contents.
	s := &SnapshotStore{fs: d.FS, latchError: d.latchError, dir: dir, log: log}
	entries, err := d.ReadDir(dir)
	if err != nil {
		return nil, err
	}

	// Only a snapshot's footer says which directory of files is its own, so all are read before anything is
	// removed. Corrupt ones stay: only checkHistory can tell whether the log makes up for them.
	keep := map[string]bool{}
	for _, e := range entries {
		if id, ok := strings.CutSuffix(e.Name(), snapshotSuffix); ok {
			filesDir, err := s.verifySnapshot(id)
			if err != nil {
				return nil, err
			}
			keep[e.Name()] = true
			keep[filepath.Base(filesDir)] = true
		}
	}

	for _, e := range entries {
		// The files of a corrupt snapshot may be all that is left of the namespace.
		if keep[e.Name()] || len(s.corrupt) > 0 && strings.HasSuffix(e.Name(), filesSuffix) {
			continue
		}
		if err := vfs.RemoveAll(d, filepath.Join(dir, e.Name())); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// verifySnapshot verifies a snapshot and records the outcome in lastValidIndex or corrupt.
func (s *SnapshotStore) verifySnapshot(id string) (filesDir string, err error) {
	_, from, err := s.open(id)
	if err == nil {
		filesDir = from.FilesDir
		err = from.Close()
	}
	var term, index uint64
	if _, e := fmt.Sscanf(id, "%d-%d", &term, &index); e != nil {
		return "", fmt.Errorf("snapshot %s: name does not have the form TERM-INDEX", id)
	}
	if errors.Is(err, ErrCorrupt) {
		s.corrupt = append(s.corrupt, corruptSnapshot{s.path(id), index, err})
		return "", nil
	}
	s.lastValidIndex = max(s.lastValidIndex, index)
	return filesDir, err
}

// List implements [raft.SnapshotStore]. It returns the snapshots newest first and skips unreadable
// ones. If all are unreadable, it returns their errors.
func (s *SnapshotStore) List() ([]*raft.SnapshotMeta, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.listLocked()
}

func (s *SnapshotStore) listLocked() ([]*raft.SnapshotMeta, error) {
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
		f, meta, err := s.openFile(id)
		if err != nil {
			faults = append(faults, err)
			continue
		}
		faults = append(faults, f.Close())
		metas = append(metas, &meta.SnapshotMeta)
	}

	// One unreadable snapshot must not hide the other, which is retained for this case. If none is left, an empty
	// list would make Raft believe that there has never been one.
	if err := errors.Join(faults...); err != nil && len(metas) == 0 {
		return nil, err
	} else if err != nil {
		s.log.Error("skipping unreadable metadata snapshot", zap.Error(err))
	}

	// Raft tries them in this order. That of the names will not do, since their numbers are not padded.
	slices.SortFunc(metas, func(a, b *raft.SnapshotMeta) int {
		return cmp.Or(cmp.Compare(b.Term, a.Term), cmp.Compare(b.Index, a.Index))
	})
	s.updateStats(metas)
	return metas, nil
}

func (s *SnapshotStore) updateStats(metas []*raft.SnapshotMeta) {
	if len(metas) > 0 {
		s.newestBytes.Store(metas[0].Size)
	}
	if len(metas) >= retainedSnapshots {
		s.previousIndex.Store(metas[retainedSnapshots-1].Index)
	}
}

// NewestBytes returns the size of the newest snapshot as of the last List or completed snapshot.
func (s *SnapshotStore) NewestBytes() int64 { return s.newestBytes.Load() }

func (s *SnapshotStore) path(id string) string { return filepath.Join(s.dir, id+snapshotSuffix) }

// openFile opens a snapshot file and reads its metadata.
func (s *SnapshotStore) openFile(id string) (_ vfs.File, _ *footer, err error) {
	f, err := s.fs.OpenFile(s.path(id), os.O_RDONLY, 0)
	if err != nil {
		return nil, nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(fmt.Errorf("snapshot %s: %w", s.path(id), err), f.Close())
		}
	}()

	// The metadata is at the end, because the state's size is not known until it has been written. Listing
	// snapshots must be cheap, so the checksum is not verified here.
	size, err := f.Size()
	if err != nil {
		return nil, nil, err
	}
	var tail [footerBytes]byte
	if size < footerBytes {
		return nil, nil, fmt.Errorf("%w: truncated at byte %d", ErrCorrupt, size)
	}
	if _, err := f.ReadAt(tail[:], size-footerBytes); err != nil && !errors.Is(err, io.EOF) {
		return nil, nil, err
	}

	// The length is therefore unverified, and must be bounded before it sizes an allocation.
	n := int64(binary.LittleEndian.Uint32(tail[:4]))

	// The footer's JSON is mainly the list of members, so 1 MiB is far more than a valid one needs.
	if n > size-footerBytes || n > 1<<20 {
		return nil, nil, fmt.Errorf("%w at byte %d", ErrCorrupt, size-footerBytes)
	}
	b := make([]byte, n)
	if _, err := f.ReadAt(b, size-footerBytes-n); err != nil && !errors.Is(err, io.EOF) {
		return nil, nil, err
	}

	// If the parts do not add up to the file's size, bytes were lost or added.
	meta := new(footer)
	if err := json.Unmarshal(b, meta); err != nil || meta.Size != size-footerBytes-n {
		return nil, nil, fmt.Errorf("%w at byte %d", ErrCorrupt, size-footerBytes-n)
	}
	return f, meta, nil
}

// Open implements [raft.SnapshotStore]. It verifies the whole file's checksum before returning. The
// reader is a [*SnapshotReader].
func (s *SnapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, r, err := s.open(id)
	if err != nil {
		return nil, nil, err
	}
	return meta, r, nil
}

func (s *SnapshotStore) open(id string) (*raft.SnapshotMeta, *SnapshotReader, error) {
	f, meta, err := s.openFile(id)
	if err != nil {
		return nil, nil, err
	}
	err = verifyChecksum(f)
	if err == nil {
		err = s.checkFiles(meta.attachments)
	}
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("snapshot %s: %w", s.path(id), err), f.Close())
	}
	r, size := s.newReader(f, meta)
	stream := meta.SnapshotMeta
	stream.Size = size
	return &stream, r, nil
}

func verifyChecksum(f vfs.File) error {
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
		return fmt.Errorf("%w: checksum mismatch in bytes 0 to %d", ErrCorrupt, size-4)
	}
	return nil
}

// Create implements [raft.SnapshotStore].
func (s *SnapshotStore) Create(
	version raft.SnapshotVersion, index, term uint64, conf raft.Configuration, confIndex uint64, _ raft.Transport,
) (raft.SnapshotSink, error) {
	k := &snapshotSink{store: s, latchError: s.latchError, receiver: &fileReceiver{}}
	k.meta.SnapshotMeta = raft.SnapshotMeta{
		Version: version, ID: fmt.Sprintf("%d-%d", term, index), Index: index, Term: term, Configuration: conf,
		ConfigurationIndex: confIndex,
	}
	var err error
	k.f, err = s.fs.OpenFile(s.path(k.meta.ID)+".tmp", os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	return k, err
}

// snapshotSink writes a snapshot to a temporary file. A failure before the rename loses nothing,
// because the log has not been compacted yet.
type snapshotSink struct {
	syncedWriter
	store    *SnapshotStore
	meta     footer
	sum      uint32
	closed   bool          // closed or canceled; Raft calls Close a second time
	receiver *fileReceiver // nil once the stream has reached the state
}

func (k *snapshotSink) ID() string { return k.meta.ID }

// snapshotSyncBytes bounds a snapshot's dirty data, so that log syncs on the same disk do not wait for the writeback of
// a whole snapshot. Much less would make the snapshot itself slow.
const snapshotSyncBytes = 4 << 20

// syncedWriter appends to a file and syncs it every snapshotSyncBytes.
type syncedWriter struct {
	f          vfs.File
	latchError func(error) error
	end        int64
	unsynced   int // bytes
}

func (w *syncedWriter) Write(p []byte) (int, error) {
	n, err := w.f.WriteAt(p, w.end)
	w.end += int64(n)
	w.unsynced += n
	if err == nil && w.unsynced >= snapshotSyncBytes {
		w.unsynced = 0
		err = w.latchError(w.f.Sync())
	}
	return n, err
}

// Write implements [io.Writer].
func (k *snapshotSink) Write(p []byte) (done int, err error) {
	for n := 0; done < len(p) && err == nil; done += n {
		if k.receiver != nil {
			n, err = k.receive(p[done:])
		} else {
			n, err = k.writeState(p[done:])
		}
	}
	return done, err
}

func (k *snapshotSink) writeState(p []byte) (int, error) {
	n, err := k.syncedWriter.Write(p)
	k.sum = crc32.Update(k.sum, castagnoli, p[:n])
	return n, err
}

// Cancel discards the snapshot.
func (k *snapshotSink) Cancel() error {
	if k.closed {
		return nil
	}
	k.closed = true
	err := errors.Join(k.f.Close(), k.store.fs.Remove(k.store.path(k.meta.ID)+".tmp"))
	if k.receiver != nil && k.receiver.current.f != nil {
		err = errors.Join(err, k.receiver.current.f.Close())
	}
	if k.meta.Dir != "" {
		err = errors.Join(err, vfs.RemoveAll(k.store.fs, k.filesDir()))
	}
	return err
}

// Close makes the snapshot durable and removes obsolete snapshots.
func (k *snapshotSink) Close() error {
	if k.closed {
		return nil
	}
	if err := k.writeFooter(); err != nil {
		return errors.Join(err, k.Cancel())
	}
	k.closed = true
	if err := k.f.Close(); err != nil {
		return err
	}

	// Older snapshots are removed only once the new name is durable, so that a crash never leaves fewer than
	// before.
	k.store.mu.Lock()
	defer k.store.mu.Unlock()
	if err := k.publish(); err != nil {
		return err
	}

	// If this snapshot has replaced one with the same ID, the attached files of that one are now unused.
	return errors.Join(k.store.removeFiles(k.meta.ID, k.meta.Dir), k.store.removeObsolete())
}

func (k *snapshotSink) writeFooter() error {
	// The stream has ended within the header or the attached files.
	if k.receiver != nil && len(k.receiver.header) > 0 {
		return fmt.Errorf("receive snapshot: %w", io.ErrUnexpectedEOF)
	}
	if err := k.listFiles(); err != nil {
		return err
	}
	k.meta.Size = k.end
	b, err := json.Marshal(k.meta)
	if err != nil {
		return err
	}
	b = binary.LittleEndian.AppendUint32(b, uint32(len(b)))
	if _, err := k.writeState(b); err != nil {
		return err
	}
	if _, err := k.writeState(binary.LittleEndian.AppendUint32(nil, k.sum)); err != nil {
		return err
	}
	if err := beforeSnapshotSync.Pass(); err != nil {
		return err
	}
	return k.store.latchError(k.f.Sync())
}

func (k *snapshotSink) publish() error {
	s := k.store
	name := k.store.path(k.meta.ID)
	if err := beforeSnapshotRename.Pass(); err != nil {
		return err
	}
	if err := s.fs.Rename(name+".tmp", name); err != nil {
		return err
	}
	if err := s.latchError(s.fs.SyncDir(s.dir)); err != nil {
		return err
	}
	return afterSnapshotRename.Pass()
}

func (s *SnapshotStore) removeObsolete() error {
	metas, err := s.listLocked()
	if err != nil {
		return err
	}
	for _, m := range metas[min(len(metas), retainedSnapshots):] {
		if err := s.fs.Remove(s.path(m.ID)); err != nil {
			return err
		}
		if err := s.removeFiles(m.ID, ""); err != nil {
			return err
		}
	}
	return nil
}
