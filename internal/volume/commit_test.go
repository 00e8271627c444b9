package volume

import (
	"errors"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A lost create fails the fsync of its directory, and that of the file through any handle.
func TestLostCreateFailsSync(t *testing.T) {
	const dir, file = 7, 8
	s := &session{v: newTestVolume(t)}
	s.recordLostOps([]command.Op{{Cmd: &command.Create{At: command.At{Dir: dir, Path: "f"}}, Ino: file}},
		syscall.EEXIST)
	for _, ino := range []posix.Ino{dir, file} {
		if err := s.v.FlushOps(t.Context(), ino); !errors.Is(err, syscall.EIO) {
			t.Errorf("FlushOps(%d) = %v, want EIO", ino, err)
		}
	}
}
