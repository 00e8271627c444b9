package launch

import (
	"context"
	"errors"
	"io"
	"log"
	"os"
	"time"

	"github.com/benchfs/benchfs/internal/auth"
	"github.com/benchfs/benchfs/internal/stage"
)

// takeover is what the first agent needs to stage out in place of a coordinator that was killed.
// Slurm does that as soon as a batch script exits, which a shell does on SIGTERM, while the agents'
// steps have until KillWait.
type takeover struct {
	Agents   []hello
	StageOut []stage.Spec
	Grace    time.Duration
	LogFile  string // the coordinator's standard error, if that is a file
	Resume   string // instructions for the user
}

// run finishes the job. If it cannot, the agents keep their data.
func (t *takeover) run(secretFile string, credentials *auth.Credentials) {
	out := io.Discard
	if f, err := os.OpenFile(t.LogFile, os.O_WRONLY|os.O_APPEND, 0); err == nil {
		defer f.Close()
		out = f
	}
	g := newGroup(secretFile, credentials, log.New(out, "benchfs: ", 0))
	defer g.close()
	for _, h := range t.Agents {
		g.add(h)
	}
	err := visitAll(g.nodes, 2*holdTimeout, g.hold)
	if errors.As(err, new(refusedError)) {
		return // the coordinator is alive, and has only lost this node
	}
	g.log.Printf("'benchfs run' was killed; %s continues with stage-out. If it does not finish, %s", t.Agents[0].Node, t.Resume)
	if _, unmountErr := g.unmount(t.Grace); err != nil || unmountErr != nil {
		g.log.Print(errors.Join(err, unmountErr))
	}
	if err = g.connect(context.Background()); err == nil {
		err = g.stageOut(context.Background(), t.StageOut)
	}
	if err = errors.Join(err, g.stop(err != nil)); err != nil {
		g.log.Print(err)
	}
}

// findLogFile returns the path of this process's standard error, or "" if it is not a regular file.
func findLogFile() string {
	if info, err := os.Stderr.Stat(); err != nil || !info.Mode().IsRegular() {
		return ""
	}
	name, _ := os.Readlink("/proc/self/fd/2") // optional
	return name
}
