// Package agent manages one node of a cluster on behalf of a coordinator; see package launch for the whole design.
//
// [Run] serves the requests of package control. The agent owns the node's directory, restarts its daemon (daemon.go),
// and starts and finalizes its mount (mount.go). It finds the job's processes that do not descend from the command
// (tasks.go), and copies and fetches data. If its coordinator is lost, it may become the next one ([TakeOverFunc]).
package agent
