package launch

import (
	"context"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

func TestJudgeClaim(t *testing.T) {
	// An agent has admitted the candidate (A), has refused it (R), has exited (X) or is silent (-).
	pingErrs := map[rune]error{
		'A': nil, 'R': control.ErrOtherCoordinator, 'X': syscall.ECONNREFUSED, '-': context.DeadlineExceeded,
	}
	for agents, want := range map[string]claim{
		"A":     claimWon,
		"-AA":   claimWon,
		"AAX":   claimWon,
		"-AAAR": claimRefused,
		"RA-":   claimRefused,
		"-A-":   claimOpen,
		"-AA-":  claimOpen,
		"XAAX-": claimOpen,
		"-A":    claimLost,
		"-AX":   claimLost,
		"XAAX":  claimLost,
	} {
		var errs []error
		for _, agent := range agents {
			errs = append(errs, pingErrs[agent])
		}
		if got := judgeClaim(errs); got != want {
			t.Errorf("the claim with the agents %s is %d, want %d", agents, got, want)
		}
	}
}
