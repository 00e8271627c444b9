package agent

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// maxPauseSeconds is how long a daemon or mount may be stopped. A stray SIGSTOP would otherwise stall the job for good,
// since the process neither responds nor exits. It is less than the timeout of staging's clients.
const maxPauseSeconds = 15

// limitPauses continues a process whenever it has been stopped for maxPauseSeconds, until exited is closed or ctx
// ends. A scheduler that suspends the job stops this process too.
func limitPauses(ctx context.Context, pid int, exited <-chan struct{}) {
	for stopped := 0; ; {
		select {
		case <-exited:
			return
		case <-ctx.Done():
			return
		case <-time.After(time.Second):
		}

		// Polls are counted instead of time, so that a suspension of the whole job does not count as a pause.
		stopped++
		if process.ReadStat(pid).State != "T" {
			stopped = 0
		} else if stopped >= maxPauseSeconds {
			_ = syscall.Kill(pid, syscall.SIGCONT) // it may have died
		}
	}
}

// isDying reports whether c has exited, or would have if none of its threads were blocked in the kernel.
func isDying(c *localcluster.Child) bool {
	// The main thread is either a zombie by then, or is itself blocked, with SIGKILL pending.
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", c.Process.Pid))
	_, mask, _ := strings.Cut(string(status), "\nSigPnd:")
	var pending uint64
	_, _ = fmt.Sscanf(mask, "%x", &pending) // stays 0 if the process is gone
	isKilled := pending&(1<<(syscall.SIGKILL-1)) != 0
	return isKilled || strings.Contains(string(status), "\nState:\tZ") || !c.Running()
}
