package process

import (
	"log"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestMain(m *testing.M) {
	if !IsReaper(os.Args) {
		m.Run()
	} else if err := RunReaper(os.Args); err != nil {
		log.Fatal(err)
	}
}

// sendWhenReady returns a channel that receives the signals once the file "ready" exists.
func sendWhenReady(t *testing.T, send ...os.Signal) <-chan os.Signal {
	signals := make(chan os.Signal, len(send))
	go func() {
		for ; len(send) > 0 && t.Context().Err() == nil; time.Sleep(ExitPollInterval) {
			if _, err := os.Stat("ready"); err == nil {
				signals <- send[0]
				send = send[1:]
			}
		}
	}()
	return signals
}

// runScript runs a script, and sends it signals once it has created the file "ready". It returns the sorted words that
// the script has written to the file "log" by the time that all its processes have ended.
func runScript(t *testing.T, script string, send ...os.Signal) (r Result, isStopped bool, words string) {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	signals := sendWhenReady(t, send...)

	cmd := exec.Command("sh", "-ec", "touch log; "+script)
	r, err = RunCommand(self, cmd, signals, time.Minute, func() { isStopped = true })
	if err != nil {
		t.Fatal(err)
	}
	defer r.Leftovers.Kill()
	for end := time.Now().Add(time.Minute); r.Leftovers.Describe() != nil; time.Sleep(ExitPollInterval) {
		if time.Now().After(end) {
			t.Fatal("still running:", r.Leftovers.Describe())
		}
	}
	out, err := exec.Command("sort", "log").Output()
	if err != nil {
		t.Fatal(err)
	}
	return r, isStopped, strings.Join(strings.Fields(string(out)), " ")
}

func TestSignalsAndDescendants(t *testing.T) {
	const (
		await = `until [ -e end ]; do sleep 0.01 || true; done`

		// child logs the signals that it gets, and ends with the first.
		child = `sh -ec 'trap "echo child >>log; touch end" USR1 TERM ALRM; touch ready; ` + await + `' & `
		// parent logs its signal, and lets the child end.
		parent = `trap 'echo parent >>log; touch end' USR1 TERM ALRM; ` + child + await + `; wait $!`
	)
	hasTerminal, _ := InspectTerminal()
	for _, tt := range []struct {
		name, script string
		signals      []os.Signal
		code         int
		isStopped    bool
		words        string
	}{
		{name: "failure", script: "exit 1", code: 1},
		{name: "a helper's death by SIGTERM", script: "exit 143", code: 143},
		{name: "a SIGTERM for the command alone", script: "kill $$", code: 143},
		{name: "success after a SIGTERM for all processes", script: "kill $PPID; sleep 0.2 || true", isStopped: true},
		{"a notice spares the children", parent, []os.Signal{syscall.SIGUSR1}, 0, false, "parent"},
		{"an alarm is only a notice", parent, []os.Signal{syscall.SIGALRM}, 0, false, "parent"},
		{"SIGTERM spares the children", parent, []os.Signal{syscall.SIGTERM}, 0, true, "parent"},
		{"an orphan gets SIGTERM", child + await, []os.Signal{syscall.SIGTERM}, 143, true, "child"},
		{
			"even if the shell has died first", `(sleep 0.2; exec ` + strings.TrimSuffix(child, "& ") + `) & kill $$`,
			[]os.Signal{syscall.SIGTERM},
			143, true, "child",
		},
		{
			"a later orphan does not", `trap '(sleep 0.2; echo saved >>log) & exit 0' TERM; touch ready; ` + await,
			[]os.Signal{syscall.SIGTERM},
			0, true, "saved",
		},
		{
			name: "a signal for the group reaches the children", words: "child",
			script: child + `until [ -e ready ]; do sleep 0.01; done; kill -USR1 $PPID; wait $!`,
		},
		{
			name: "a daemon stays a descendant", words: "late",
			script: `(env -i PATH="$PATH" setsid sh -ec 'sleep 0.3; echo late >>log' &)`,
		},
		{name: "arguments are bytes", script: "echo \xff >>log", words: "\xff"},
	} {
		if hasTerminal && strings.Contains(tt.script, "$PPID") {
			continue // the children are then in the group itself
		}
		t.Run(tt.name, func(t *testing.T) {
			r, isStopped, words := runScript(t, tt.script, tt.signals...)
			if r.Code != tt.code || isStopped != tt.isStopped || words != tt.words {
				t.Errorf("status %d, stopped %t, log %q; want %d, %t, %q",
					r.Code, isStopped, words, tt.code, tt.isStopped, tt.words)
			}
		})
	}
}

func TestSuspendedReaperKillsAfterGrace(t *testing.T) {
	self, err := os.Executable()
	treetest.Must(t, err)
	t.Chdir(t.TempDir())

	// The shell continues the reaper in the end, so that a failure is not a hang.
	cmd := exec.Command("sh", "-ec",
		"trap '' TERM; kill -STOP $PPID; touch ready; sleep 20; touch waited; kill -CONT $PPID")
	r, err := RunCommand(self, cmd, sendWhenReady(t, syscall.SIGTERM), 0, func() {})
	defer r.Leftovers.Kill()
	treetest.Must(t, err)
	if _, err := os.Stat("waited"); err == nil || r.Code != ExitSignalBase+int(syscall.SIGKILL) {
		t.Errorf("the command has outlived its grace period, and has status %d", r.Code)
	}
}
