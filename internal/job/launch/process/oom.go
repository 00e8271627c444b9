package process

import (
	"fmt"
	"os"
	"os/exec"
)

// When memory runs out, the kernel should kill a task, whose closed files can still be saved, and not the mount that
// holds them. Lowering the score of BenchFS would need root, so that of the tasks is raised. Errors are ignored: a job
// must also run where /proc is read-only.

// taskOOMScoreAdj is the maximum. It counts as if the process used all memory.
const taskOOMScoreAdj = "1000"

// startAsOOMVictim starts cmd, and makes the OOM killer prefer it and its descendants.
func startAsOOMVictim(cmd *exec.Cmd) error {
	// The command must inherit the value. If it were set after the start, the first children could miss it. Returning
	// to the previous value needs no privilege.
	const name = "/proc/self/oom_score_adj"
	if own, err := os.ReadFile(name); err == nil {
		_ = os.WriteFile(name, []byte(taskOOMScoreAdj), 0)
		defer func() { _ = os.WriteFile(name, own, 0) }()
	}
	return cmd.Start()
}

// MarkAsOOMVictim does the same for a process that is running already.
func MarkAsOOMVictim(pid int) {
	_ = os.WriteFile(fmt.Sprintf("/proc/%d/oom_score_adj", pid), []byte(taskOOMScoreAdj), 0)
}
