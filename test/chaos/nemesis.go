package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/tapswitch"
)

// nemesis does harm to a cluster, one fault after the other, and takes it back each time.
type nemesis struct {
	t       testing.TB
	c       *e2e.Cluster
	l       *load
	r       *rand.Rand
	status  *client.FS
	only    string // kinds of faults that have this in their name
	figures *Figures

	wires *tapswitch.Switch // nil unless the nodes have a network each,
	disks []*disk           // and a disk
}

// fault is one kind of harm. It returns whether it bit.
type fault struct {
	name string
	do   func(*nemesis) bool
}

var faults = []fault{
	{"leader killed", (*nemesis).killLeader},
	{"node stopped and continued", (*nemesis).pause},
	{"failpoint", (*nemesis).failpoint},
	{"all nodes killed", (*nemesis).killAll},
	{"node killed", (*nemesis).killOne},
	{"node killed again and again as it starts", (*nemesis).killStarting},
	{"leader stopped and continued", (*nemesis).pauseLeader},
	{"leader hands over and ends", (*nemesis).handOver},
	{"clock jumps", (*nemesis).jump},
}

// run does every kind of harm in turn until the time is over.
func (n *nemesis) run(end time.Time) {
	faults := slices.Clone(faults)
	if n.wires != nil {
		faults = append(faults, machineFaults...)
	}
	faults = slices.DeleteFunc(faults, func(f fault) bool { return !strings.Contains(f.name, n.only) })
	over := func() bool { // on a slow machine a fault that does not bite can take all of a short run
		return time.Now().After(end) && len(n.figures.Faults) > 0 || time.Since(end) > time.Minute
	}
	for order := n.r.Perm(len(faults)); len(faults) > 0 && !over(); order = n.r.Perm(len(faults)) {
		for _, i := range order {
			if over() {
				return
			}
			begun := time.Now()
			if bit := faults[i].do(n); bit {
				n.figures.Faults[faults[i].name]++
			}
			n.t.Logf("%6.2fs %s, healed after %v", n.l.now().Seconds(), faults[i].name, time.Since(begun).Round(time.Millisecond))
			n.rest(500)
		}
	}
}

// rest lets up to ms milliseconds pass, during which the clients work.
func (n *nemesis) rest(ms int) { time.Sleep(time.Duration(n.r.IntN(ms)) * time.Millisecond) }

// suffer lets a fault last: mostly for less time than the others take to notice, so that there are many, and now and then for longer.
func (n *nemesis) suffer() { n.rest([]int{500, 500, 5000}[n.r.IntN(3)]) }

// awaitVotes returns when all nodes have a vote. Until then the cluster does not survive the loss of the first one.
func (n *nemesis) awaitVotes() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for {
		s, err := admin.New(n.status).Status(ctx)
		if err != nil {
			n.t.Fatalf("not all nodes have a vote after a minute: %v", err)
		}
		if !slices.ContainsFunc(s.Nodes, func(s admin.Node) bool { return s.Role == "follower" }) {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// leader returns the number of the node that leads the metadata.
func (n *nemesis) leader() int {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	s, err := admin.New(n.status).Status(ctx)
	if err != nil {
		n.t.Fatalf("no leader a minute after healing: %v", err)
	}
	var i int
	if _, err := fmt.Sscanf(string(s.Leader), "node%d", &i); err != nil {
		n.t.Fatalf("leader %q: %v", s.Leader, err)
	}
	return i
}

func (n *nemesis) any() int { return n.r.IntN(len(n.c.Servers)) }

func (n *nemesis) kill(i int) bool {
	ran := n.c.PID(i) != 0
	n.c.Kill(i)
	if ran {
		n.figures.Killed++
	}
	return ran
}

func (n *nemesis) killOne() bool {
	bit := n.kill(n.any())
	n.suffer()
	n.up()
	return bit
}

// killLeader measures how long nobody could change anything.
func (n *nemesis) killLeader() bool {
	i := n.leader()
	at := n.l.now()
	bit := n.kill(i)
	for n.l.now() < at+time.Minute && n.l.ackedSince(at+50*time.Millisecond) == 0 {
		time.Sleep(time.Millisecond)
	}
	n.figures.addGap(n.l.gap(at, n.l.now()))
	n.rest(500)
	n.up()
	return bit
}

func (n *nemesis) killAll() (bit bool) {
	for i := range n.c.Servers {
		bit = n.kill(i) || bit
	}
	n.up()
	return bit
}

// killStarting has a node die on its way back, in whatever it mends there, and some moments after.
func (n *nemesis) killStarting() (bit bool) {
	i := n.any()
	for range 12 {
		bit = n.kill(i) || bit
		n.c.Start(i)
		n.rest(700)
	}
	n.up()
	return bit
}

func (n *nemesis) pause() bool       { return n.stop(n.any()) }
func (n *nemesis) pauseLeader() bool { return n.stop(n.leader()) }

// stop stops a node for a time after which the others may or may not have replaced it.
func (n *nemesis) stop(i int) bool {
	bit := n.c.Signal(i, syscall.SIGSTOP)
	n.rest(5000)
	n.c.Signal(i, syscall.SIGCONT)
	return bit
}

// handOver stops the leader in order, for which it has another one take over.
func (n *nemesis) handOver() bool {
	i := n.leader()
	n.c.Signal(i, syscall.SIGTERM)
	if !n.ends(i, time.Minute) {
		n.t.Fatalf("node%d is still there a minute after SIGTERM", i)
	}
	bit := n.leader() != i
	n.up()
	return bit
}

// ends waits for the end of a daemon.
func (n *nemesis) ends(i int, within time.Duration) bool {
	for end := time.Now().Add(within); n.c.PID(i) != 0 && time.Now().Before(end); {
		time.Sleep(10 * time.Millisecond)
	}
	return n.c.PID(i) == 0
}

// jump has a node's clock go wrong while it serves, and stay so until its next start.
func (n *nemesis) jump() bool {
	bit := n.kill(n.any())
	if out, err := n.upWith(fmt.Sprintf("node.clock=%d*off->shift(%v)", n.r.IntN(100), skew(n.r))); err != nil {
		n.t.Fatalf("benchfs up with a clock that jumps: %v\n%s", err, out)
	}
	n.suffer()
	return bit
}

// skew returns by how much a clock is wrong: anything from a millisecond to half a year, either way.
func skew(r *rand.Rand) time.Duration { return time.Duration(1-2*r.IntN(2)) << (20 + r.IntN(35)) }

// points are places between two steps that persist something.
var points = []string{
	"metadata.log.before-write", "metadata.log.before-sync", "metadata.log.after-sync", "metadata.register.before-save", "metadata.register.after-save",
	"chunk.data.before-write", "chunk.data.after-write", "chunk.log.before-append", "chunk.log.after-append", "chunk.flush.before", "chunk.flush.after", "chunk.change.before-answer",
}

// failpoint has a node die, or its disk fail, between two steps of its work.
func (n *nemesis) failpoint() bool {
	i := n.any()
	n.kill(i)
	action := []string{"kill", "kill", "error(EIO)"}[n.r.IntN(3)]
	setting := fmt.Sprintf("%s=%d*off->%s", points[n.r.IntN(len(points))], n.r.IntN(300), action)
	n.t.Logf("node%d gets %s", i, setting)
	out, err := n.upWith(setting) // it may die before it serves
	if err != nil && !strings.Contains(string(out), "did not start") {
		n.t.Fatalf("benchfs up with %s: %v\n%s", setting, err, out)
	}
	bit := n.ends(i, 3*time.Second) || action != "kill" && strings.Contains(n.c.Log(i), "failpoint ")
	n.kill(i)
	n.up()
	return bit
}

// up brings all nodes back, as an operator would.
func (n *nemesis) up() {
	if out, err := n.upWith(""); err != nil {
		n.t.Fatalf("benchfs up after a fault: %v\n%s", err, out)
	}
}

func (n *nemesis) upWith(failpoints string) ([]byte, error) {
	up := n.c.Command("up", "--dir", n.c.Dir)
	up.Env = append(up.Env, "BENCHFS_FAILPOINTS="+failpoints)
	return up.CombinedOutput()
}

func kernel() string {
	b, err := os.ReadFile("/proc/sys/kernel/osrelease")
	if err != nil {
		return err.Error()
	}
	return strings.TrimSpace(string(b))
}
