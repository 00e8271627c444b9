package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"
	"unicode"

	"github.com/benchfs/benchfs/internal/filesync"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Exit codes.
const (
	exitRuntime = 1
	exitUsage   = 2
	exitDamaged = 3 // data cannot be trusted
)

// usageError is a command line that cannot be carried out as it is written.
type usageError struct{ error }

func (e usageError) Unwrap() error { return e.error }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// hinted is an error with a line on what to do about it.
type hinted struct {
	error
	hint string
}

func (e hinted) Unwrap() error { return e.error }

func exitCode(err error) int {
	var status *wire.Status
	switch {
	case errors.As(err, new(usageError)):
		return exitUsage
	case errors.As(err, &status) && status.Class == wire.Broken:
		return exitDamaged
	}
	return exitRuntime
}

// phrases say what could not be done, by the operation of an [fs.PathError] or [os.LinkError].
var phrases = map[string]string{
	"stat": "access", "lstat": "access", "statfs": "access",
	"readdir": "list", "open": "open", "create": "create",
	"mkdir": "create directory", "remove": "remove", "removeall": "remove",
	"rename": "move", "link": "link", "symlink": "create symbolic link", "readlink": "read link",
	"chmod": "change mode of", "chown": "change owner of", "lchown": "change owner of", "chtimes": "set times of",
	"getxattr": "read attributes of", "listxattr": "read attributes of", "setxattr": "set attributes of", "removexattr": "set attributes of",
}

// explain words an error as coreutils do: "cannot open '/x': No such file or directory".
func explain(err error) string {
	switch e := err.(type) {
	case usageError:
		return explain(e.error)
	case hinted:
		return explain(e.error) + "\n" + e.hint
	case *fs.PathError:
		return fmt.Sprintf("cannot %s %s: %s", phrase(e.Op), filesync.Quote(e.Path), reason(e.Err))
	case *os.LinkError:
		if e.Op == "symlink" { // its old name is just text
			return fmt.Sprintf("cannot %s %s: %s", phrase(e.Op), filesync.Quote(e.New), reason(e.Err))
		}
		return fmt.Sprintf("cannot %s %s to %s: %s", phrase(e.Op), filesync.Quote(e.Old), filesync.Quote(e.New), reason(e.Err))
	}
	return reason(err)
}

func phrase(op string) string {
	if p, ok := phrases[op]; ok {
		return p
	}
	return op
}

// reason returns errno's text as strerror(3) has it, or all that is known when there is more to say.
func reason(err error) string {
	if errors.Is(err, context.Canceled) {
		return "interrupted"
	}
	errno, plain := err.(syscall.Errno)
	if !plain {
		return err.Error()
	}
	text := errno.Error()
	return string(unicode.ToUpper(rune(text[0]))) + text[1:]
}
