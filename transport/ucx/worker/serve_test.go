//go:build ucx

package worker

import "testing"

// A crash that is taken for a failure of the port would send the user to check a link that works, and would hide the
// bug from the tests that inject faults.
func TestPortFailed(t *testing.T) {
	const received = "Fatal: receive completion[0] with error on rxe0/0x7a7a90: Work Request Flushed Error"
	const sent = "Fatal: Send completion (wr_id=0x1 with error: "
	for message, want := range map[string]bool{
		"IB Async event on rxe0: GID table change on port 1":      true,
		"ud_verbs.c:410 " + received:                              true,
		"ud_verbs.c:373 " + sent + "local QP operation error":     true,
		"ud_verbs.c:373 " + sent + "local protection error":       false,
		"rc_verbs_impl.h:122 " + received:                         false,
		"ud_verbs.c:88 Assertion `ret == 0' failed":               false,
		"IB Async event on rxe0: SRQ-attached QP 0x1 was flushed": false,
	} {
		if got := portFailed.MatchString(message); got != want {
			t.Errorf("%q matches: %v, want %v", message, got, want)
		}
	}
}
