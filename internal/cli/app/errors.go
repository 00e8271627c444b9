package app

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"
	"unicode"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Exit codes.
const (
	ExitRuntime = 1
	ExitUsage   = 2
	ExitCorrupt = 3 // data is corrupt or lost
)

// usageError marks an invalid command line.
type usageError struct{ error }

func (e usageError) Unwrap() error { return e.error }

// AsUsage marks err as caused by an invalid command line.
func AsUsage(err error) error { return usageError{err} }

// Usagef formats an error about the command line.
func Usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// hintedError is an error with a suggested remedy, printed on a separate line.
type hintedError struct {
	error
	hint string
}

func (e hintedError) Unwrap() error { return e.error }

// WithHint adds a suggested remedy to err.
func WithHint(err error, hint string) error { return hintedError{err, hint} }

// ExitCode returns the exit status for err.
func ExitCode(err error) int {
	var status *wire.Status
	switch {
	case errors.As(err, new(usageError)):
		return ExitUsage
	case errors.As(err, &status) && status.Class == wire.Broken && status.Errno != wire.ImportFailed:
		return ExitCorrupt
	}
	return ExitRuntime
}

// opDescriptions maps the Op of an [fs.PathError] or [os.LinkError] to a verb phrase.
var opDescriptions = map[string]string{
	"stat": "access", "lstat": "access", "statfs": "access",
	"readdir": "list", "mkdir": "create directory", "removeall": "remove",
	"rename": "move", "symlink": "create symbolic link", "readlink": "read link",
	"chmod": "change mode of", "chown": "change owner of", "lchown": "change owner of", "chtimes": "set times of",
	"getxattr": "read attributes of", "listxattr": "read attributes of",
	"setxattr": "set attributes of", "removexattr": "set attributes of",
}

// FormatError formats err in coreutils style: "cannot open '/x': No such file or directory".
func FormatError(err error) string {
	switch e := err.(type) {
	case usageError:
		return FormatError(e.error)
	case hintedError:
		return FormatError(e.error) + "\n" + e.hint
	case *fs.PathError:
		return fmt.Sprintf("cannot %s %s: %s", describeOp(e.Op), filetree.Quote(e.Path), formatCause(e.Err))
	case *os.LinkError:
		if e.Op == "symlink" { // e.Old is the link's contents, not an accessed path
			return fmt.Sprintf("cannot %s %s: %s", describeOp(e.Op), filetree.Quote(e.New), formatCause(e.Err))
		}
		return fmt.Sprintf("cannot %s %s to %s: %s",
			describeOp(e.Op), filetree.Quote(e.Old), filetree.Quote(e.New), formatCause(e.Err))
	}
	return formatCause(err)
}

func describeOp(op string) string { return cmp.Or(opDescriptions[op], op) }

// formatCause returns the message of err, capitalizing a bare errno like strerror(3).
func formatCause(err error) string {
	if errors.Is(err, context.Canceled) {
		return "interrupted"
	}
	errno, plain := err.(syscall.Errno)
	if !plain {
		return err.Error()
	}
	if errno == syscall.EREMOTE {
		return "Attached directory; read it through a mount, or remove it with 'benchfs detach'"
	}
	text := errno.Error()
	return string(unicode.ToUpper(rune(text[0]))) + text[1:]
}
