package publish

import (
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/model/blocksum"
)

// A job is killed right after its record, and the recovery finds other contents than the job did.
func TestRecoveryPatchesOnlyItsOwnFile(t *testing.T) {
	long := strings.Repeat("x", blocksum.BlockBytes+100)
	other := strings.ToUpper(filler)

	for _, c := range []struct {
		name, before, after, found string
		hasSums, isOwn             bool
	}{
		{"half appended", long, long + "22", long + "2", true, true},
		{"half appended without sums", filler, filler + "22", filler + "2", false, true},
		{"truncated", filler + "22", filler, filler, true, true},
		{"edit far from the patch", long, long + "22", "O" + long[1:] + "2", true, false},
		{"replaced", filler, filler + "22", other, true, false},
		{"replaced without sums", filler, filler + "22", other, false, false},
		{"size between", filler + "22", filler, filler + "O", true, false},
		{"edit of what is cut", filler + "22", filler, filler + "O2", true, false},
	} {
		s := newSite(t, local)
		j := s.drain("job")
		j.publish(parseModel("f="+c.before), "")

		tx := j.diff(parseModel("f="+c.after), nil)
		if !c.hasSums {
			tx.Files[0].Sums = ""
		}
		crashAfterRecord(j.actor, 1)
		_, _ = Commit(j.ctx, tx)
		must(t, os.WriteFile(s.join("f"), []byte(c.found), 0))

		want := c.found
		if c.isOwn {
			want = c.after
		}
		conflicts := s.recover().Conflicts
		if got := string(s.read()["f"].data); got != want || c.isOwn != (len(conflicts) == 0) {
			t.Errorf("%s: the file has %d bytes, want %d; conflicts: %v", c.name, len(got), len(want), conflicts)
		}
	}
}

// A log grows and is renamed. After a kill before each operation, one of its bytes changes without a new mtime.
func TestDamagedFileKeepsSomeName(t *testing.T) {
	for point := 1; ; point++ {
		s := newSite(t, local)
		j := s.drain("job")
		j.publish(parseModel("log="+filler), "")

		next := parseModel("log=" + filler + "22")
		next.moveTree("log", "rotated")
		crashAfterRecord(j.actor, point)
		_, _ = commitAll(next, "", j)

		n, exists := s.read()["log"]
		if !exists {
			break
		}
		n.data[0] = 'O'
		must(t, s.put("log", n))

		s.recover()
		if len(s.read()) < 2 {
			t.Errorf("after a kill at %d, the file is gone", point)
		}
	}
}

// The open file stands for a reader of a name that is only renamed over, and for a hard link that sshfs does not show.
func TestOverwriteSparesOtherNames(t *testing.T) {
	for k, name := range map[kind]string{local: "spare", sshfs: "current"} {
		s := newSite(t, k)
		j := s.drain("job")
		j.publish(parseModel("current=1"), "")
		f, err := os.Open(s.join("current"))
		must(t, err)

		next := parseModel("current=2 new=3")
		if name != "current" {
			next.moveTree("current", name)
			next.moveTree("new", "current")
		}
		j.publish(next, "")
		s.expect(next)

		data, err := io.ReadAll(f)
		must(t, err, f.Close())
		if string(data) != "1" {
			t.Errorf("%s: the old file has become %q", k, data)
		}
	}
}

// The program starts after the record, so no trial of an open could have foreseen it.
func TestRunningProgramIsReplaced(t *testing.T) {
	data, err := os.ReadFile("/bin/sleep")
	must(t, err)

	for _, tail := range []string{"", "2"} {
		s := newSite(t, local)
		j := s.drain("job")
		top := parseModel("")["."]
		j.publish(model{".": top, "sleep": {id: "p", mode: 0o555, data: data}}, "")

		next := model{".": top, "sleep": {id: "p", mode: 0o755, data: slices.Concat(data, []byte(tail))}}
		crashAfterRecord(j.actor, 1)
		_, _ = commitAll(next, "", j)

		program := exec.CommandContext(t.Context(), s.join("sleep"), "60")
		must(t, program.Start())
		t.Cleanup(func() { _ = program.Wait() }) // the end of the context kills it

		s.recover()
		s.expect(next)
	}
}

func TestReplacedLogIsReported(t *testing.T) {
	s := newSite(t, local)
	var said []string
	j := s.open(Options{Job: "job", Exclusive: true, Warn: func(line string) { said = append(said, line) }})
	j.publish(parseModel("log=1"), "")
	must(t, os.Link(s.join("log"), s.join("backup")))

	j.publish(parseModel("log=12"), "")
	j.publish(parseModel("log=123"), "")
	s.expectFiles("backup=1 log=123")
	if len(said) != 1 || !strings.Contains(said[0], "'log'") || !strings.Contains(said[0], "tail -F") {
		t.Errorf("the job has said %q", said)
	}
}
