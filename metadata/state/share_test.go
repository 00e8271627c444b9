package state

import (
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A directory looks untouched while the creates of a share's holder are only queued.
func TestLateOperationSparesSharedDirectory(t *testing.T) {
	for _, name := range []string{"rmdir", "chmod"} {
		t.Run(name, func(t *testing.T) {
			m := newMachine()
			late := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
			holder := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
			dir := m.do(late, &command.Mkdir{At: root("d"), Mode: 0o777}).Attr
			self := command.At{Dir: dir.Ino}
			m.do(late, &command.Delegate{Dir: posix.RootIno})
			m.do(late, &command.Delegate{Dir: dir.Ino})
			id := m.ConflictingDelegations(0, self, false)[0].ID
			m.do(command.Header{}, &command.RevokeDelegation{Dir: dir.Ino, ID: id})
			if r := m.do(holder, &command.Delegate{Dir: dir.Ino, Shared: true}); r.Errno != 0 {
				t.Fatal(r.Errno)
			}
			op := command.Op{Cmd: &command.SetAttr{At: self, Mask: command.SetMode}, Time: dir.Ctime + 1}
			if name == "rmdir" {
				op.Cmd, op.Victim = &command.Unlink{At: root("d"), Dir: true}, dir.Ino
			}
			if r := m.do(late, &command.Batch{Ops: []command.Op{op}}); r.Errno != syscall.EBUSY {
				t.Errorf("late operation = %v, want EBUSY", r.Errno)
			}
			create := newCreateOp(dir.Ino, "f", m.do(holder, &command.ReserveInos{}).FirstIno)
			create.Cred.UID = 1000
			if r := m.do(holder, &command.Batch{Ops: []command.Op{create}}); r.Errno != 0 {
				t.Errorf("acknowledged create = %v", r.Errno)
			}
		})
	}
}
