package authz

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// maxAuditBytes is the size at which audit.log replaces audit.log.1. That is tens of thousands of actions, and both
// files still fit in one response.
const maxAuditBytes = 4 << 20

// AuditLog records the administrative actions that a node executes, in its data directory and in its log.
type AuditLog struct {
	fs         vfs.FS
	path, node string
	now        func() time.Time
	log        *zap.Logger
	polled     *lru.Cache[string, struct{}] // see isFirst

	mu sync.Mutex // serializes access to the files
}

// NewAuditLog returns the audit log in dir. It creates the file with the first entry.
func NewAuditLog(fsys vfs.FS, dir, node string, now func() time.Time, log *zap.Logger) *AuditLog {
	polled, _ := lru.New[string, struct{}](64) // fails only for a size below 1
	return &AuditLog{fs: fsys, path: filepath.Join(dir, "audit.log"), node: node, now: now, log: log, polled: polled}
}

// Register installs the RPC that reads the log.
func (l *AuditLog) Register(srv *rpc.Server) { rpc.HandleBulk(srv, wire.ReadAudit, l.read) }

// isFirst reports whether an action still has to be recorded. A client polls a long action, such as a scrub, by
// repeating its request with the same nonzero run ID. Only the first poll with each result counts.
func (l *AuditLog) isFirst(peer transport.Peer, action string, run uint64, err error) bool {
	if run == 0 {
		return true
	}
	seen, _ := l.polled.ContainsOrAdd(fmt.Sprint(peer.Identity, action, run, err), struct{}{})
	return !seen
}

// Record durably appends an action and its result. If the disk refuses that, the action is only in the
// node's log: a full disk must not keep an administrator from dealing with it.
func (l *AuditLog) Record(peer transport.Peer, action string, result error) {
	e := auth.AuditEntry{Time: l.now(), Node: l.node, Peer: peer.Addr, Action: fmt.Sprintf("%.1000s", action)}
	if id := peer.Identity; id != nil {
		e.Name = id.Name
		e.Serial = id.Serial
	}
	if result != nil {
		e.Error = fmt.Sprintf("%.1000s", result)
	}
	l.log.Info("administrative action",
		zap.String("action", e.Action), zap.String("name", e.Name), zap.String("peer", e.Peer), zap.Error(result))
	line, _ := json.Marshal(e) // has only strings and a time
	if err := l.append(append(line, '\n')); err != nil {
		l.log.Error("cannot write the audit log; the action is recorded only here", zap.Error(err))
	}
}

func (l *AuditLog) append(line []byte) (err error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// Actions are rare, so the file is opened for each, and rotation needs no further state.
	if info, err := l.fs.Stat(l.path); err == nil && info.Size() > maxAuditBytes {
		if err := l.fs.Rename(l.path, l.path+".1"); err != nil {
			return err
		}
	}
	f, err := l.fs.OpenFile(l.path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return err
	}
	last := make([]byte, 1)

	// A crash or a full disk may have cut the last line short. Appended to it, this entry would be unreadable too.
	if n, _ := f.ReadAt(last, max(size-1, 0)); n == 1 && last[0] != '\n' {
		line = append([]byte{'\n'}, line...)
	}
	if _, err := f.WriteAt(line, size); err != nil {
		return err
	}

	// The file may have just been created or renamed, so its directory is synced as well.
	return errors.Join(f.Sync(), l.fs.SyncDir(filepath.Dir(l.path)))
}

func (l *AuditLog) read(ctx context.Context, _ *wire.Empty, _ *bufpool.Buffer) (*wire.Empty, *bufpool.Buffer, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	var all []byte
	for _, name := range []string{l.path + ".1", l.path} {
		text, err := vfs.ReadFile(l.fs, name)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, nil, err
		}
		all = append(append(all, text...), '\n')
	}
	body, err := rpc.AllocReply(ctx, len(all))
	if err != nil {
		return nil, nil, err
	}
	copy(body.B, all)
	return nil, body, nil
}
