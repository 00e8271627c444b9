package filetree

import (
	"context"
	"errors"
	"os"
	"time"
)

// OpenStream opens an existing local file that may be a named pipe or a terminal. The open, and each Read or Write,
// can then wait forever for another process. They return the error of ctx when it ends.
func OpenStream(ctx context.Context, name string, flag int) (File, error) {
	type result struct {
		file *os.File
		err  error
	}

	// Go restarts an open that a signal interrupts, so the only way out is to leave it behind.
	opened := make(chan result)
	go func() {
		f, err := os.OpenFile(name, flag, 0)
		select {
		case opened <- result{f, err}:
		case <-ctx.Done():
			_ = f.Close() // it is unused, or nil
		}
	}()

	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case r := <-opened:
		if r.err != nil {
			return nil, r.err
		}
		interrupt := func() { _ = r.file.SetDeadline(time.Now()) } // fails for regular files, which need none
		return stream{LocalFile{r.file}, ctx, context.AfterFunc(ctx, interrupt)}, nil
	}
}

type stream struct {
	File
	ctx          context.Context
	stopWatching func() bool
}

func (s stream) Read(p []byte) (int, error)  { return s.translateError(s.File.Read(p)) }
func (s stream) Write(p []byte) (int, error) { return s.translateError(s.File.Write(p)) }

func (s stream) translateError(n int, err error) (int, error) {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return n, s.ctx.Err()
	}
	return n, err
}

func (s stream) Close() error {
	s.stopWatching()
	return s.File.Close()
}
