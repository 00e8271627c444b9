package control

import (
	"time"

	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/hardware"
	"github.com/benchfs/benchfs/internal/mount/mountproc"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// StartRequest makes an agent start its daemon, and wait up to Timeout until that has joined the cluster.
type StartRequest struct {
	Addr    string // the daemon's own, which may be on another network than the agent has proposed
	Peers   []string
	Timeout time.Duration
}

// StartReply describes a daemon that is ready.
type StartReply struct {
	ID         string // of the node in its cluster
	WasRunning bool   // a service's daemon did not have to be started
}

// MountRequest makes an agent mount the cluster on Dir.
type MountRequest struct {
	Dir     string
	Options []string
	Profile bool
}

// PingRequest tells an agent who its coordinator is, and which events that has printed.
type PingRequest struct {
	LivenessPort LivenessPort
	Seen         EventCursor
}

// PingReply has what the coordinator must know of a node even if it is lost in the next moment.
type PingReply struct {
	HasCrashedDaemon bool // the daemon has crashed at some time, and may be running again
	RestartsDaemon   bool // it has, and the agent has not given up on it
	IsArmed          bool // the agent has a [Takeover], and so knows of results that await stage-out

	Events      []string // those after the request's cursor
	Seen        EventCursor
	Uncommitted []string // up to MaxPingPaths of the mount's journal, in case the node is lost
	MountEnd    string   // see mount.explainEnd

	SourceErrors []string // see mountproc.Status
}

// MaxPingPaths keeps pings small. It is arbitrary; the message about a lost node says that its list is partial.
const MaxPingPaths = 100

// Usage is what may still write on a node.
type Usage struct {
	Tasks []Task
	Open  []string
}

// FinalizeResult is the state of a mount that has been told to refuse changes and commit the earlier ones.
type FinalizeResult struct {
	mountproc.Status
	Uncommitted []string // paths whose changes may be lost
	Ended       string   // see mount.explainEnd
	Profile     []byte
}

// StopRequest ends a node's part in a cluster.
type StopRequest struct {
	Keep bool // keep the node's data

	// IsInterrupted says that the job was killed or asks for another run. The restart of its container may then remove
	// the kept data.
	IsInterrupted bool
	// Abort limits the request to a service's daemon that this agent has started.
	Abort bool
}

// These say why a mount has ended before its final commit. That fails the job; see docs/decisions/0063-dead-mounts.md.
const (
	MountDied = "its mount has died"
	AgentDied = MountDied + " with its agent"
)

// EventCursor is a position in the events of one agent process.
type EventCursor struct{ PID, Count int }

// Task is a process that the job's command has left on a node.
type Task struct {
	PID  int
	Name string
	// Wrote is the latest file that it, a child or its session has opened for writing, if any.
	Wrote string

	// Passive is set if only other processes of its session have written, and not within idleAfter. An ssh-agent
	// is an example.
	Passive bool

	Owned        bool // certainly a part of the job, so it ends with it
	IsDescendant bool // the command has started it, as its environment or the process tree shows
}

// CheckReply is what a drain must know about a mount before it trusts a snapshot.
type CheckReply struct {
	End         string // see mount.explainEnd
	PageReports volume.PageReports
}

// Survey is what an agent has found on its host.
type Survey struct {
	Drives  int
	InRAM   bool // at least one of them
	Notes   []string
	Kept    []KeptDir
	Links   []hardware.Link
	Current hardware.Link // on which the request has arrived; zero for loopback

	MaxClients int // the connections of clients that the daemon will admit; 0 if that is not to be checked
}

// KeptDir is a node's directory that a job has left behind. It may have the only copy of results, so it is never
// removed by another job.
type KeptDir struct {
	Path      string
	Bytes     int64 // on all of its drives
	IsPartial bool  // Bytes is a lower bound
}

// FetchRequest makes an agent a fetcher of an attached source.
type FetchRequest struct {
	*attach.Attachment
	Requests int // its initial share of the cluster's limit
}

// PaceRequest changes a fetcher's share of the limit on requests.
type PaceRequest struct {
	Secret   wire.AttachmentSecret
	Requests int
}
