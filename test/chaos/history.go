package chaos

import (
	"math"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/anishathalye/porcupine"
)

// maxOpsPerObject bounds the length of a history, and with it the checker's memory use.
const maxOpsPerObject = 200

// outcome is the result of an operation.
type outcome struct {
	errno   syscall.Errno
	value   uint64
	unknown bool // no response; the operation may take effect at any later time
}

// history records the operations on one object as observed by the clients.
type history struct {
	name string

	mu  sync.Mutex
	ops []porcupine.Operation
}

// add records a finished operation. Callers omit reads with an unknown outcome, which carry no
// information.
func (h *history) add(client int, in any, out outcome, start, ended time.Duration) {
	op := porcupine.Operation{ClientId: client, Input: in, Output: out, Call: int64(start), Return: int64(ended)}
	if out.unknown {
		op.Return = math.MaxInt64
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ops = append(h.ops, op)
}

// newModel builds a sequential specification from a state transition function.
func newModel[S comparable, I any](apply func(S, I) (S, outcome)) porcupine.Model {
	return porcupine.Model{
		Init: func() any { var s S; return s },
		Step: func(state, in, out any) (bool, any) {
			next, want := apply(state.(S), in.(I))
			got := out.(outcome)
			return got.unknown || got == want, next
		},
	}
}

// checkTimeout limits the check of one history. A linearizable history takes milliseconds.
const checkTimeout = time.Minute

// check reports whether the history is linearizable. If not, it writes an HTML visualization and
// returns its path.
func (h *history) check(m porcupine.Model) (ok bool, htmlPath string) {
	result, detail := porcupine.CheckOperationsVerbose(m, h.ops, checkTimeout)
	if result == porcupine.Ok {
		return true, ""
	}
	htmlPath = filepath.Join(os.TempDir(), "benchfs-"+filepath.Base(h.name)+".html")
	if err := porcupine.VisualizePath(m, detail, htmlPath); err != nil {
		htmlPath = err.Error()
	}
	return false, htmlPath
}
