package publish

import (
	"io/fs"
	"testing"

	"golang.org/x/sys/unix"
)

// The site reports each call that ignores a limit.
func TestSurvivorsRespectLimits(t *testing.T) {
	for _, checkErr := range []error{nil, unix.ENOSPC} {
		for _, recoverAt := range []func(*site) Recovery{
			(*site).recover,
			func(s *site) Recovery { return s.drain("next").Recovery() },
		} {
			s := newSite(t, sshfs)
			s.checkErr = checkErr
			j := s.drain("killed")
			state := parseModel("f=1")
			state["best"] = node{id: "best", mode: fs.ModeSymlink | 0o777, data: []byte("older")}
			must(t, j.Announce(j.ctx, j.diff(state, nil).Files, nil))

			if r := recoverAt(s); len(r.Saved) != 1 {
				t.Errorf("the recovery is %+v", r)
			}
		}
	}
}

func TestFailedCheckIsRepeated(t *testing.T) {
	s := newSite(t, local)
	s.checkErr = unix.ENOSPC
	j := s.drain("job")
	_, err := j.CheckStorage(j.ctx)
	expectError(t, err, unix.ENOSPC)

	s.checkErr = nil
	state := parseModel("a=1")
	state["b"] = state["a"]
	j.publish(state, "")
	s.expect(state)
}
