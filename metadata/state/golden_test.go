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
	"github.com/benchfs/benchfs/test/golden"
)

// applyAndSum returns a checksum of an entry's result and of the state that it leaves.
func (m *machine) applyAndSum(t *testing.T, e *command.Entry) string {
	m.index++
	r := m.Apply(m.index, e)
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE(codec.Append(encode(t, m.Freeze()), &r)))
}

// recordLog returns lines with the checksum of an entry and its encoding. The log places files while the
// map changes, and continues at random.
func recordLog(t *testing.T) (log []byte) {
	m := newMachine()
	record := func(e command.Entry) {
		m.Plan(e.Cmd, 0)
		e.Now = posix.Time(m.index+1) * 1e9
		log = fmt.Appendf(log, "%s %x\n", m.applyAndSum(t, &e), codec.Append(nil, &e))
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
		record(command.Entry{Header: command.Header{Session: session, Seq: m.index}, Cmd: create})
	}
	for seed := range 1000 {
		record(rapid.Custom(func(t *rapid.T) command.Entry { return randomEntry(t, m.State, m.index) }).Example(seed))
	}
	return log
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
		if m.applyAndSum(t, &e) != want {
			t.Fatalf("entry %d, %s %+v, has another effect than in other releases", m.index, e.Cmd.Kind(), e.Cmd)
		}
	}
}
