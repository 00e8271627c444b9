package process

import (
	"fmt"
	"slices"
	"syscall"

	"github.com/prometheus/procfs"
)

// Group is what is left of the group that the command has led, if it had no terminal. It includes processes
// that an agent misses because they have overwritten their environment, as setproctitle does.
type Group struct {
	ID      int // 0 if there is none
	Members []procfs.ProcStat

	ListRemote func() []string // if it is set, the groups belong to the instances of 'benchfs run', which kill them
}

// Refresh updates the members.
func (g *Group) Refresh() {
	g.Members = nil
	if g.ID == 0 || syscall.Kill(-g.ID, 0) != nil {
		return
	}
	all, _ := procfs.AllProcs() // without /proc, no members are found
	for _, p := range all {
		if stat, err := p.Stat(); err == nil && stat.PGRP == g.ID && stat.State != "Z" {
			g.Members = append(g.Members, stat)
		}
	}
}

// Describe returns a phrase for each member, as of the last refresh.
func (g *Group) Describe() (names []string) {
	if g.ListRemote != nil {
		return g.ListRemote()
	}
	for _, p := range g.Members {
		names = append(names, fmt.Sprintf("%s (process %d)", p.Comm, p.PID))
	}
	return names
}

// Kill ends the group, unless its ID may have been reused since the last refresh.
func (g *Group) Kill() {
	// Stage-out may have taken hours. The kernel does not reuse the ID while the group has a member, so one known
	// process that is still in it proves that this is the same group.
	isStillMember := func(p procfs.ProcStat) bool {
		now := ReadStat(p.PID)
		return now.Starttime == p.Starttime && now.PGRP == g.ID
	}
	if slices.ContainsFunc(g.Members, isStillMember) {
		_ = syscall.Kill(-g.ID, syscall.SIGKILL) // they may have exited
	}
}
