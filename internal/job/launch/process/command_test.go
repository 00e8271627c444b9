package process

import (
	"os/exec"
	"testing"
	"time"
)

func TestCommandThatDiesOfSIGTERMIsTerminated(t *testing.T) {
	for script, want := range map[string]bool{"exit 143": true, "exit 1": false} {
		stopped := false
		_, _, err := RunCommand(exec.Command("sh", "-ec", script), nil, time.Minute, func() { stopped = true })
		if err != nil || stopped != want {
			t.Errorf("%s: terminated: %t, %v", script, stopped, err)
		}
	}
}
