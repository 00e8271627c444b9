package metadata

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"sync"

	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/vfs"
)

var (
	beforeRegisterSave = failpoint.New("metadata.register.before-save")
	afterRegisterSave  = failpoint.New("metadata.register.after-save")
)

// ErrDamaged is wrapped by errors about files whose content is not what was written.
var ErrDamaged = errors.New("damaged")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// register holds the term and the vote that Raft must never forget, in a small file that is replaced as a whole: a checksum
// in hexadecimal, then JSON. It implements [raft.StableStore].
type register struct {
	disk *disk
	name string
	mu   sync.Mutex
	held map[string][]byte // never changed, only replaced
}

func openRegister(d *disk, name string) (*register, error) {
	r := &register{disk: d, name: name}
	b, err := vfs.ReadFile(d, name)
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	} else if err != nil {
		return nil, err
	}
	var sum uint32
	if n, _ := fmt.Sscanf(string(b[:min(len(b), 8)]), "%08x", &sum); n != 1 || len(b) < 9 || crc32.Checksum(b[9:], castagnoli) != sum {
		return nil, fmt.Errorf("read %s: %w", name, ErrDamaged)
	}
	return r, json.Unmarshal(b[9:], &r.held)
}

// Get implements [raft.StableStore]. A value that was never set is nil.
func (r *register) Get(key []byte) ([]byte, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.held[string(key)], nil
}

// GetUint64 implements [raft.StableStore]. A value that was never set is 0.
func (r *register) GetUint64(key []byte) (uint64, error) {
	b, err := r.Get(key)
	if len(b) != 8 {
		return 0, err
	}
	return binary.BigEndian.Uint64(b), err
}

// SetUint64 implements [raft.StableStore].
func (r *register) SetUint64(key []byte, v uint64) error {
	return r.Set(key, binary.BigEndian.AppendUint64(nil, v))
}

// Set implements [raft.StableStore].
func (r *register) Set(key, value []byte) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if old, ok := r.held[string(key)]; ok && string(old) == string(value) {
		return r.disk.check(nil)
	}
	next := maps.Clone(r.held)
	if next == nil {
		next = map[string][]byte{}
	}
	next[string(key)] = value
	if err := r.save(next); err != nil {
		return err
	}
	r.held = next
	return nil
}

// sync writes everything once more.
func (r *register) sync() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.save(r.held)
}

func (r *register) save(next map[string][]byte) error {
	b, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if err := r.disk.check(beforeRegisterSave.Pass()); err != nil {
		return err
	}
	if err := vfs.WriteFile(r.disk, r.name, fmt.Appendf(nil, "%08x\n%s", crc32.Checksum(b, castagnoli), b), 0o600); err != nil {
		return r.disk.check(err)
	}
	return r.disk.check(afterRegisterSave.Pass())
}
