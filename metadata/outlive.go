package metadata

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A cluster that has lost most of its voters for good goes on with what one member has, when a person says so. From then on it is
// another one, whose id is that of the old cluster with something behind it: members of the old one that come back exchange no
// messages of Raft's with it. They find out that it has outlived theirs, and start over as its members.

// ErrRestart is in the error with which the service ends when it was told to go on otherwise: that is done when it is opened again.
var ErrRestart = errors.New("the node has to start again")

const aloneFile = "alone" // in Dir: the other members are lost, and this one is to go on without them

// OutliveOthers has the node go on as the only member, with what it has, when it is opened again. The service ends.
func (s *Service) OutliveOthers() error {
	why := "the cluster goes on with what this node has"
	if err := vfs.WriteFile(s.cfg.FS, filepath.Join(s.cfg.Dir, aloneFile), []byte(why+"\n"), 0o600); err != nil {
		return err
	}
	return s.restart(why)
}

// Outlived ends the service, because the cluster has gone on without this node. It has to be opened with [Config].Outlived.
func (s *Service) Outlived() error { return s.restart(outlived) }

const outlived = "the cluster has gone on without what this node has"

func (s *Service) restart(why string) error {
	err := fmt.Errorf("%s: %w", why, ErrRestart)
	s.fail(err)
	return err
}

// HasOutlived reports whether cluster is what another one, whose id was old, became.
func HasOutlived(cluster, old string) bool { return old != "" && strings.HasPrefix(cluster, old+"+") }

// Remains describes what this node has of the metadata, for a person who has to choose with whom to go on.
func (s *Service) Remains() (*wire.RemainsReply, error) {
	r := &wire.RemainsReply{}
	for _, m := range s.Members() {
		if m.Voter {
			r.Voters = append(r.Voters, m.Node.ID)
		}
	}
	_, r.Index = s.logs.bounds()
	if r.Index > 0 {
		var last raft.Log
		if err := s.logs.diskLog.GetLog(r.Index, &last); err != nil {
			return nil, err
		}
		r.Term, r.Newest = last.Term, last.AppendedAt.UnixNano()
		return r, nil
	}
	all, err := s.snaps.List()
	if len(all) > 0 {
		r.Term, r.Index = all[0].Term, all[0].Index
	}
	return r, err
}

// outlive makes this node the only member if it was told to be.
func (s *Service) outlive() error {
	order := filepath.Join(s.cfg.Dir, aloneFile)
	if _, err := s.cfg.FS.Stat(order); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	m := &heir{newMachine()}
	m.applied, m.grown = func([]byte, []command.Result) {}, func() {}
	m.founded, m.onFail = func(bool) error { return nil }, func(error) {} // Snapshot tells what has failed
	self := raft.Server{ID: raft.ServerID(s.cfg.Node.ID), Address: raft.ServerAddress(s.cfg.Node.Addr)}
	alone := raft.Configuration{Servers: []raft.Server{self}}
	if err := raft.RecoverCluster(s.raftConfig(), m, s.logs, s.logs, s.snaps, nil, alone); err != nil {
		return fmt.Errorf("go on without the other members: %w", err)
	}
	if err := s.logs.disk.Remove(order); err != nil {
		return err
	}
	return s.logs.disk.SyncDir(s.cfg.Dir)
}

// heir is a machine whose snapshot is the beginning of another cluster.
type heir struct{ *machine }

// Snapshot implements [raft.FSM].
func (m *heir) Snapshot() (raft.FSMSnapshot, error) {
	at := *m.at.Load()
	at.Cluster += fmt.Sprintf("+%x", time.Now().UnixNano()&0xffffff)
	at.State.Outlive()
	m.at.Store(&at)
	return m.machine.Snapshot()
}
