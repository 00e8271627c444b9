package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

func TestInterruptEndsWaitForNamedPipe(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	mustSucceed(t, c.Client().WriteFile("/large", make([]byte, 2<<20), 0o644))
	for _, line := range []string{"put PIPE /new", "get /large PIPE", "load PIPE", "push PIPE"} {
		for _, hasPeer := range []bool{false, true} {
			t.Run(fmt.Sprint(strings.Fields(line)[0], " ", hasPeer), func(t *testing.T) {
				pipe := t.TempDir() + "/pipe"
				mustSucceed(t, syscall.Mkfifo(pipe, 0o600))
				cmd := c.Command(strings.Fields(strings.Replace(line, "PIPE", pipe, 1))...)
				mustSucceed(t, cmd.Start())
				defer time.AfterFunc(time.Minute, func() { _ = cmd.Process.Kill() }).Stop()

				waitFor(t, "the open to block", func() bool { return isOpeningPipe(cmd.Process.Pid) })
				if hasPeer {
					peer, err := os.OpenFile(pipe, os.O_RDWR, 0)
					mustSucceed(t, err)
					defer peer.Close()
					time.Sleep(200 * time.Millisecond) // an earlier signal is valid too, but tests less
				}

				mustSucceed(t, cmd.Process.Signal(os.Interrupt))
				err := cmd.Wait()
				if cmd.ProcessState.ExitCode() <= 0 {
					t.Errorf("got %v, want the command to exit with an error", err)
				}
			})
		}
	}
	if left := c.Run("ls", "-a", "/"); strings.Contains(left, "new") {
		t.Errorf("put has left a file: %s", left)
	}
}

// isOpeningPipe reports whether a thread waits in the kernel for the other end of a named pipe.
func isOpeningPipe(pid int) bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/wchan", pid))
	return slices.ContainsFunc(threads, func(name string) bool {
		function, _ := os.ReadFile(name) // the thread may have exited
		return slices.Contains([]string{"wait_for_partner", "fifo_open", "pipe_wait"}, string(function))
	})
}
