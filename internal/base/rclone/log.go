package rclone

import (
	"bytes"
	"context"
	"encoding/json"
	"os"
	"path"
	"regexp"
	"strings"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/wait"
)

// maxLineBytes is the capacity of a pipe. Only the end of a longer line is kept.
const maxLineBytes = 64 << 10

// logEntry is a line of rclone's log.
type logEntry struct {
	Level, Msg string
	Object     string // the path that it is about, without the remote
	ObjectType string // "string" for a directory, and a Go type such as *local.Object for a file
}

// serverLog reads a server's log. That alone tells its port, and what its listings leave out.
type serverLog struct {
	pipe      syscall.RawConn
	listening chan struct{} // closed once addr is set
	addr      string

	mu      sync.Mutex // guards the fields below, and reads from the pipe
	buf     [maxLineBytes]byte
	partial []byte // a line without its end
	last    string // the latest message
	watches map[string]*dirWatch
}

// dirWatch collects what the log says about a directory.
type dirWatch struct {
	skipped []string // names of files
	failure string
	done    chan struct{}
}

func newServerLog(pipe *os.File) *serverLog {
	raw, _ := pipe.SyscallConn() // it fails only for nil
	return &serverLog{pipe: raw, listening: make(chan struct{}), watches: map[string]*dirWatch{}}
}

// follow returns when the pipe ends or is closed.
func (l *serverLog) follow() { _ = l.pipe.Read(l.readAvailable) }

// catchUp processes all that the server has logged so far. It logs before it responds, but follow may lag behind.
func (l *serverLog) catchUp() {
	_ = l.pipe.Control(func(fd uintptr) { l.readAvailable(fd) }) // a closed pipe has been read already
}

func (l *serverLog) readAvailable(fd uintptr) (hasEnded bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for {
		n, err := syscall.Read(int(fd), l.buf[:]) // the pipe does not block
		if n <= 0 {
			return err != syscall.EAGAIN
		}

		lines := bytes.Split(append(l.partial, l.buf[:n]...), []byte("\n"))
		for _, line := range lines[:len(lines)-1] {
			l.addLine(line)
		}
		rest := lines[len(lines)-1]
		l.partial = rest[max(len(rest)-maxLineBytes, 0):]
	}
}

var addrPattern = regexp.MustCompile(`https://(127\.0\.0\.1:\d+)/`)

func (l *serverLog) addLine(line []byte) {
	var e logEntry
	if json.Unmarshal(line, &e) != nil { // fatal errors are plain text
		e.Msg = string(line)
	}
	if strings.TrimSpace(e.Msg) != "" {
		l.last = e.Msg
	}

	// Choosing a port for the server would race with other users.
	if match := addrPattern.FindStringSubmatch(e.Msg); match != nil && l.addr == "" {
		l.addr = match[1]
		close(l.listening)
	}

	// Errors about files come from downloads, which report them by themselves.
	isError := e.Level == "error"
	if w := l.watches[e.Object]; w != nil && isError && e.ObjectType == "string" && w.failure == "" {
		w.failure = e.Msg
	}
	dir, name := path.Split(e.Object)
	if w := l.watches[strings.TrimSuffix(dir, "/")]; w != nil && !isError && strings.HasSuffix(e.ObjectType, "Object") {
		w.skipped = append(w.skipped, name)
	}
}

// watch returns what is logged about dir during a call of list. The log does not name remotes, so calls for the same
// path take turns. It fails only if ctx ends.
func (l *serverLog) watch(ctx context.Context, dir string, list func()) (*dirWatch, error) {
	w := &dirWatch{done: make(chan struct{})}
	for other := l.register(dir, w); other != w; other = l.register(dir, w) {
		if err := wait.Closed(ctx, other.done); err != nil {
			return nil, err
		}
	}

	list()
	l.catchUp()
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.watches, dir)
	close(w.done)
	return w, nil
}

// register returns the watch of dir, which becomes w if there is none.
func (l *serverLog) register(dir string, w *dirWatch) *dirWatch {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.watches[dir] == nil {
		l.watches[dir] = w
	}
	return l.watches[dir]
}
