package process

import (
	"os"
	"os/signal"
	"slices"
	"syscall"
)

// SignalBuffer is the capacity of a channel for [CatchSignals]. It has space for more than one signal of each kind.
const SignalBuffer = 64

// The real-time signals that Go lets a program catch. That excludes 34, the SIGRTMIN of glibc, since musl reserves it.
const firstRealTimeSignal, lastRealTimeSignal = syscall.Signal(35), syscall.Signal(64)

// CatchSignals sends the signals that are meant for a job's command to c. Those are the stop signals, and all that
// schedulers and users send as a notice. The handlers are never removed, so that a late signal cannot kill this process
// during its cleanup.
//
// SIGURG is left out because Go's runtime sends it to its own threads. SIGTSTP is left out because Go does not keep the
// order of signals: forwarded after the SIGCONT that has followed it, it would suspend the command for good.
func CatchSignals(c chan<- os.Signal) {
	signal.Notify(c, ListStopSignals()...)
	signal.Notify(c, syscall.SIGUSR1, syscall.SIGUSR2, syscall.SIGQUIT)
	signal.Notify(c, syscall.SIGALRM, syscall.SIGVTALRM, syscall.SIGXCPU, syscall.SIGPWR, syscall.SIGIO)
	signal.Notify(c, syscall.SIGABRT)
	for s := firstRealTimeSignal; s <= lastRealTimeSignal; s++ {
		signal.Notify(c, s)
	}

	// With a terminal, the command is in our process group, and gets these from the terminal and the shell. Catching
	// them would double them, and a user who resizes the window during stage-in would fill c.
	if hasTerminal, _ := InspectTerminal(); !hasTerminal {
		signal.Notify(c, syscall.SIGCONT, syscall.SIGWINCH)
	}
}

// ListStopSignals returns the signals that end a job. That excludes SIGHUP under nohup, and SIGINT after a script's
// '&'. They are ignored there, and a handler would undo that in the command too. Go's runtime does not reveal whether
// any other signal was ignored when the process started.
func ListStopSignals() []os.Signal {
	return append(slices.DeleteFunc([]os.Signal{syscall.SIGINT, syscall.SIGHUP}, signal.Ignored), syscall.SIGTERM)
}

// IsStopSignal reports whether a forwarded signal asks the job to end.
func IsStopSignal(s os.Signal) bool {
	return s == syscall.SIGTERM || s == syscall.SIGINT || s == syscall.SIGHUP
}

// IsKeyboardSignal reports whether a terminal sends s to all processes in its foreground.
func IsKeyboardSignal(s os.Signal) bool { return s == syscall.SIGINT || s == syscall.SIGQUIT }

// IsFromKeyboard reports whether s, which this process has just received, has probably come from its terminal. It
// inspects the terminal each time, since the user can move the job with 'fg' and 'bg'.
func IsFromKeyboard(s os.Signal) bool {
	_, foreground := InspectTerminal()
	return foreground && IsKeyboardSignal(s)
}
