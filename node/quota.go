package node

import (
	"context"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// quota returns what a user or a directory may hold. The zero value is any amount, which root may.
func (l *limits) quota(filter, name string) state.Owned {
	if x := l.find(filter, name); x != nil && name != "root" {
		return state.Owned{Files: x.Files, Bytes: x.Bytes}
	}
	return state.Owned{}
}

// weighed returns the directories that have a quota.
func (l *limits) weighed() []state.Top {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.tops
}

// writtenIn has the groups of zones by which those have a quota who own nothing. That of clients is not filter@client, where a node has only
// what came to itself, and not only file data.
var writtenIn = map[string]string{"job": zones.Filters + "@job", "client": zones.Filters + "@writer"}

// heldBy returns what counts against a quota: what a user or a directory holds, or what a job or a client has written.
func (n *Node) heldBy(filter, name string) (h state.Owned) {
	if group := writtenIn[filter]; group != "" {
		return state.Owned{Bytes: int64(n.zones.Received(group, name))}
	}
	if filter == "user" && name != "root" {
		uid := uidOf(name)
		h, _ = look(context.Background(), n, func(s *state.State) state.Owned { return s.OwnedBy(uid) }) // which never fails
	}
	for _, top := range n.limits.weighed() {
		if filter == "directory" && top.Path == name {
			h = top.Owned
		}
	}
	return h
}

// checkQuota returns EDQUOT when a change would give a user or a directory more than it may hold.
func (n *Node) checkQuota(ctx context.Context, e *command.Entry) error {
	if n.limits.none() {
		return nil
	}
	var most state.Owned
	switch e.Cmd.(type) {
	case *command.Rename, *command.Link: // the owner has it already
	default:
		if e.Cred.UID != 0 {
			most = n.limits.quota("user", userOf(e.Cred.UID))
		}
	}
	tops := n.limits.weighed()
	if most == (state.Owned{}) && len(tops) == 0 {
		return nil
	}
	return n.view(ctx, func(s *state.State) syscall.Errno {
		more, below := s.Adds(e)
		full := func(t state.Top) bool { return t.Ino == below && t.Exceeds(more, n.limits.quota("directory", t.Path)) }
		if s.OwnedBy(e.Cred.UID).Exceeds(more, most) || slices.ContainsFunc(tops, full) {
			return syscall.EDQUOT
		}
		return 0
	})
}

// weighDirectories adds up what lies below the directories that have a quota: each second, or so seldom that it takes a fiftieth of a
// processor. To count with every change, each inode would have to know where it lies, and a rename would take as long as what it moves.
func (n *Node) weighDirectories(ctx context.Context) error {
	for {
		begun := time.Now()
		var tops []state.Top
		if slices.ContainsFunc(n.cfg.Load().Cluster.Limits(), func(l config.Limit) bool { return l.Filter == "directory" && l.Bytes+l.Files > 0 }) {
			if s, err := look(ctx, n, (*state.State).Freeze); err == nil {
				tops = s.Tops(func(path string) bool { return n.limits.quota("directory", path) != state.Owned{} })
			}
		}
		n.limits.mu.Lock()
		n.limits.tops = tops
		n.limits.mu.Unlock()
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(min(max(time.Second, 50*time.Since(begun)), time.Minute)):
		}
	}
}
