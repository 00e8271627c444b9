package state

import (
	"encoding/hex"
	"fmt"
	"hash/crc32"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/golden"
)

// applyAndSum returns a checksum of an entry's result and of the state that it leaves, and that result.
func (m *machine) applyAndSum(t *testing.T, e *command.Entry) (string, command.Result) {
	m.index++
	r := m.Apply(m.index, e)
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE(codec.Append(encode(t, m.Freeze()), &r))), r
}

// recordLog returns lines with the checksum of an entry and its encoding. The log places files while the
// map changes, releases and fetches some, and continues at random.
func recordLog(t *testing.T) (log []byte) {
	m := newMachine()
	record := func(e command.Entry) command.Result {
		m.Plan(e.Cmd, 0)
		e.Now = posix.Time(m.index+1) * 1e9
		sum, r := m.applyAndSum(t, &e)
		log = fmt.Appendf(log, "%s %x\n", sum, codec.Append(nil, &e))
		return r
	}
	record(command.Entry{Cmd: joinNodes(0, 2, 3, 1)})
	record(command.Entry{Cmd: &command.SessionOpen{Host: describeNode(0, 0, 1).Node.Host}})
	session := m.Sessions()[0].ID
	for i, change := range []command.Command{
		joinNodes(2, 3, 2, 1), &command.SetFillLevels{NearFull: []placement.TargetID{1}}, joinNodes(1, 2, 3, 1<<32),
		&command.SetTargets{Targets: []placement.TargetID{2}, State: placement.Down},
		&command.SetTargets{Targets: []placement.TargetID{2}, State: placement.Out, Force: true},
	} {
		record(command.Entry{Cmd: change})
		create := &command.Create{
			At: root(fmt.Sprint(i)), Write: true, Layout: placement.Layout{Replicas: uint8(i%3 + 1), LocalFirst: true},
		}
		record(command.Entry{Session: session, Seq: m.index, Cmd: create})
	}
	recordReleasedFiles(t, m, func(cmd command.Command) command.Result {
		r := record(command.Entry{Session: session, Seq: m.index, Cmd: cmd})
		if r.Errno != 0 {
			t.Fatalf("%s: %v", cmd.Kind(), r.Errno)
		}
		return r
	})
	for seed := range 1000 {
		record(rapid.Custom(func(t *rapid.T) command.Entry { return randomEntry(t, m.State, m.index) }).Example(seed))
	}
	return log
}

// recordReleasedFiles makes each command for released files take effect, which random ones seldom do.
func recordReleasedFiles(t *testing.T, m *machine, must func(command.Command) command.Result) {
	entries := []command.ImportEntry{newReleasedEntry("f")}
	must(&command.Import{Dir: posix.RootIno, Entries: entries})
	ino := m.mustFind(t, "f")
	must(&command.LockSource{Source: "s"})
	moved := command.Redirection{Ino: ino, Old: entries[0].Stub, New: newTestStub("moved")}
	if must(&command.Redirect{Files: []command.Redirection{moved}}).Applied != 1 {
		t.Fatal("the file was not redirected")
	}

	a := must(&command.BeginFetch{Ino: ino}).Attr
	a = must(&command.EndFetch{Ino: ino, Generation: a.Generation, Note: []byte("note")}).Attr
	file := command.ReleaseFile{Ino: ino, DataVersion: a.DataVersion, Stub: newTestStub("released")}
	if must(&command.Release{Files: []command.ReleaseFile{file}}).Applied != 1 {
		t.Fatal("the file was not released")
	}

	top := must(&command.Mkdir{At: root("data"), Mode: 0o755}).Attr.Ino
	must(&command.SetXattr{At: root("data"), Name: posix.XattrAttachment, Value: []byte(posix.WritablePrefix + "id")})
	must(&command.ImportDir{Dir: top, Entries: entries, Last: true})
	ino = m.mustFind(t, "data/f")
	must(&command.BeginFetch{Ino: ino})
	must(&command.EndFetch{Ino: ino, Abort: true})
}

// TestApplyGolden pins what commands do. Replicas that run different releases apply the same log, so a
// change needs a new feature version, just like one of the encoding.
func TestApplyGolden(t *testing.T) {
	m := newMachine()
	for line := range strings.Lines(string(golden.Read(t, "testdata/apply.golden",
		func() []byte { return recordLog(t) }))) {
		want, text, _ := strings.Cut(strings.TrimSpace(line), " ")
		var e command.Entry
		if b, err := hex.DecodeString(text); err != nil || codec.Decode(b, &e) != nil {
			t.Fatalf("entry %d cannot be decoded", m.index+1)
		}
		if sum, _ := m.applyAndSum(t, &e); sum != want {
			t.Fatalf("entry %d, %s %+v, has another effect than in other releases", m.index, e.Cmd.Kind(), e.Cmd)
		}
	}
}
