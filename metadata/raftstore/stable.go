package raftstore

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"sync"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/vfs"
)

var (
	beforeStableSave = failpoint.New("metadata.register.before-save")
	afterStableSave  = failpoint.New("metadata.register.after-save")
)

// stableStore persists Raft's current term and vote in a small file that is replaced atomically: a
// hexadecimal CRC-32C on the first line, then JSON. It implements [raft.StableStore].
type stableStore struct {
	disk   *disk
	name   string
	mu     sync.Mutex
	values map[string][]byte // copy-on-write
}

func openStableStore(d *disk, name string) (*stableStore, error) {
	r := &stableStore{disk: d, name: name}
	b, err := vfs.ReadFile(d, name)
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	} else if err != nil {
		return nil, err
	}

	// The first nine bytes are the checksum's eight digits and a newline.
	var sum uint32
	n, _ := fmt.Sscanf(string(b[:min(len(b), 8)]), "%08x", &sum)
	if n != 1 || len(b) < 9 || crc32.Checksum(b[9:], castagnoli) != sum {
		return nil, fmt.Errorf("read %s: %w", name, ErrCorrupt)
	}
	return r, json.Unmarshal(b[9:], &r.values)
}

// Get implements [raft.StableStore]. It returns nil for an unset key.
func (r *stableStore) Get(key []byte) ([]byte, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.values[string(key)], nil
}

// GetUint64 implements [raft.StableStore]. It returns 0 for an unset key.
func (r *stableStore) GetUint64(key []byte) (uint64, error) {
	b, err := r.Get(key)
	if len(b) != 8 {
		return 0, err
	}
	return binary.BigEndian.Uint64(b), err
}

// SetUint64 implements [raft.StableStore].
func (r *stableStore) SetUint64(key []byte, v uint64) error {
	return r.Set(key, binary.BigEndian.AppendUint64(nil, v))
}

// Set implements [raft.StableStore].
func (r *stableStore) Set(key, value []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if old, ok := r.values[string(key)]; ok && string(old) == string(value) {
		// Nothing needs to be written, but a store that has failed must not report success.
		return r.disk.latchError(nil)
	}
	next := maps.Clone(r.values)
	if next == nil {
		next = map[string][]byte{}
	}
	next[string(key)] = value
	if err := r.save(next); err != nil {
		return err
	}
	r.values = next
	return nil
}

// sync makes the current values durable by rewriting the file.
func (r *stableStore) sync() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.save(r.values)
}

func (r *stableStore) save(next map[string][]byte) error {
	b, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if err := r.disk.latchError(beforeStableSave.Pass()); err != nil {
		return err
	}
	text := fmt.Appendf(nil, "%08x\n%s", crc32.Checksum(b, castagnoli), b)
	if err := vfs.WriteFile(r.disk, r.name, text, 0o600); err != nil {
		return r.disk.latchError(err)
	}
	return r.disk.latchError(afterStableSave.Pass())
}
