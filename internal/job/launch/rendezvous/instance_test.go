package rendezvous

import (
	"context"
	"io"
	"testing"
	"time"
)

// A panic must end rank 0, so that the other instances notice the loss. If rank 0 waited for an outcome instead, it
// would look alive, and the job would hang. A panic leaves the cleanup to the exit of the process, so the instance's
// server on loopback stays until the tests end.
func TestPanicOfCoordinatorEndsInstance(t *testing.T) {
	const bug = "a bug in the coordinator"
	c := &Config{
		Rank:       &Rank{Count: 2, rendezvous: t.TempDir()},
		Interface:  "lo",
		Log:        io.Discard,
		Coordinate: func(context.Context, *Server, string) (int, error) { panic(bug) },
	}

	recovered := make(chan any, 1)
	go func() {
		defer func() { recovered <- recover() }()
		Run(t.Context(), c, nil, func(err error) { t.Error(err) })
	}()
	select {
	case got := <-recovered:
		if got != bug {
			t.Errorf("Run has ended with %v, want the coordinator's panic", got)
		}
	case <-time.After(time.Minute):
		t.Error("Run has not ended")
	}
}
