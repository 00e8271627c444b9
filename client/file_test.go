package client_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/test/support/tier"
)

// ioFile is the common subset of *client.File and *os.File.
type ioFile interface {
	io.ReadWriteSeeker
	io.ReaderAt
	io.WriterAt
	io.Closer
	Truncate(int64) error
	Stat() (fs.FileInfo, error)
	Sync() error
}

// TestFileAgainstLocalFile applies the same random operations to a BenchFS file and a local file.
func TestFileAgainstLocalFile(t *testing.T) {
	fsys := startNode(t).dial(t)
	seed := tier.Seed(t)
	rnd := rand.New(rand.NewPCG(seed, 0))
	dir := t.TempDir()
	const maxOffset = 5 * chunkBytes
	for round := range 4 {
		name := fmt.Sprint("f", round)
		flag := os.O_RDWR | os.O_CREATE
		if round == 3 {
			flag |= os.O_APPEND
		}
		ours, err := fsys.OpenFile(name, flag, 0o644)
		must(t, err)
		theirs, err := os.OpenFile(filepath.Join(dir, name), flag, 0o644)
		must(t, err)
		for step := range 150 {
			op, off, n := rnd.IntN(9), rnd.Int64N(maxOffset), rnd.IntN(2*chunkBytes)
			if rnd.IntN(2) == 0 {
				n = rnd.IntN(100)
			}
			data := make([]byte, n)
			for i := range data {
				data[i] = byte(rnd.Uint32()) | 1
			}
			a, b := doIO(ours, op, off, data), doIO(theirs, op, off, data)
			if a != b {
				t.Fatalf("seed %d, file %s, step %d: operation %d at %d with %d bytes = %.200s, local file "+
					"returned %.200s", seed, name, step, op, off, n, a, b)
			}
		}
		must(t, errors.Join(ours.Close(), theirs.Close()))
		got, err := fsys.ReadFile(name)
		must(t, err)
		want, err := os.ReadFile(filepath.Join(dir, name))
		must(t, err)
		if !bytes.Equal(got, want) {
			t.Fatalf("seed %d: %s differs after close", seed, name)
		}
	}
}

// doIO runs one operation and returns its outcome as a comparable string.
func doIO(f ioFile, op int, off int64, p []byte) string {
	var n int64
	var k int
	var err error
	buf := make([]byte, len(p))
	switch op {
	case 0:
		k, err = f.WriteAt(p, off)
		if err != nil && errnoOf(err) == 0 {
			return "refused" // O_APPEND
		}
	case 1:
		k, err = f.ReadAt(buf, off)
	case 2:
		k, err = f.Write(p)
	case 3:
		k, err = io.ReadFull(f, buf)
	case 4:
		n, err = f.Seek(off, io.SeekStart)
	case 5:
		n, err = f.Seek(-int64(len(p))/50, io.SeekEnd)
	case 6:
		err = f.Truncate(off)
	case 7:
		n, err = f.Seek(int64(len(p)), io.SeekCurrent)
	case 8:
		err = f.Sync()
	}
	info, statErr := f.Stat()
	if statErr != nil {
		return statErr.Error()
	}
	end := "ok"
	if err != nil {
		end = "error"
	}
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		end = err.Error()
	}
	return fmt.Sprintf("%s %d %d size %d %x", end, n, k, info.Size(), buf[:min(k, len(buf))])
}

func TestReadFromWriteTo(t *testing.T) {
	fsys := startNode(t).dial(t)
	data := make([]byte, 12<<20+345)
	for i := range data {
		data[i] = byte(i>>8) ^ byte(i)
	}
	for _, tt := range []struct {
		name string
		r    io.Reader
	}{
		{"whole", bytes.NewReader(data)},
		{"in small reads", shortReader{bytes.NewReader(data)}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f, err := fsys.Create("big")
			must(t, err)
			defer f.Close()
			_, err = f.WriteString("head")
			must(t, err)
			if n, err := f.ReadFrom(tt.r); n != int64(len(data)) || err != nil {
				t.Fatalf("ReadFrom = %d, %v, want %d", n, err, len(data))
			}
			_, err = f.Seek(4, io.SeekStart)
			must(t, err)
			var back bytes.Buffer
			if n, err := f.WriteTo(&back); n != int64(len(data)) || err != nil || !bytes.Equal(back.Bytes(), data) {
				t.Fatalf("WriteTo = %d, %v; data matches: %v", n, err, bytes.Equal(back.Bytes(), data))
			}
			// Small sequential reads exercise readahead.
			_, err = f.Seek(4, io.SeekStart)
			must(t, err)
			if got, err := io.ReadAll(shortReader{f}); err != nil || !bytes.Equal(got, data) {
				t.Fatalf("sequential read = %d bytes, %v", len(got), err)
			}
		})
	}
}

// The files of one client share their readahead, which must not hide a write from a later open.
func TestOpenSeesPastReadahead(t *testing.T) {
	n := startNode(t)
	reader := n.dial(t)
	writer := n.dial(t)
	const at = 1 << 20
	must(t, writer.WriteFile("file", make([]byte, 4*at), 0o644))
	must(t, writer.Sync())
	first, err := reader.Open("file")
	must(t, err)
	defer first.Close()
	_, err = io.CopyN(io.Discard, shortReader{first}, at-1)
	must(t, err)

	must(t, writer.WriteFile("file", bytes.Repeat([]byte{1}, 4*at), 0o644))
	must(t, writer.Sync())
	second, err := reader.OpenFile("file", os.O_RDONLY, 0)
	must(t, err)
	defer second.Close()
	_, err = second.Seek(at-1, io.SeekStart)
	must(t, err)
	got := make([]byte, 1)
	if _, err := second.Read(got); err != nil || got[0] != 1 {
		t.Errorf("Read = %v, %v, want the new data", got, err)
	}
}

// shortReader limits the size of each read and hides optional interfaces such as io.WriterTo.
type shortReader struct{ r io.Reader }

func (s shortReader) Read(p []byte) (int, error) { return s.r.Read(p[:min(len(p), 30_000)]) }

// TestReadFromDoesNotBuffer checks that data from a slow reader is written immediately.
func TestReadFromDoesNotBuffer(t *testing.T) {
	fsys := startNode(t).dial(t)
	f, err := fsys.Create("log")
	must(t, err)
	defer f.Close()
	r, w := io.Pipe()
	var g errgroup.Group
	g.Go(func() error {
		_, err := f.ReadFrom(r)
		return err
	})
	total := 0
	for _, line := range []string{"one\n", "two\n", "three\n"} {
		_, err := io.WriteString(w, line)
		must(t, err)
		total += len(line)
		waitFor(t, func() bool {
			info, err := fsys.Stat("log")
			must(t, err)
			return info.Size() == int64(total)
		})
	}
	must(t, w.Close())
	must(t, g.Wait())
}

// After a failure of either side, ReadFrom returns the length of the prefix that it has written.
func TestReadFromReturnsPrefix(t *testing.T) {
	fsys := startNode(t).dial(t)
	for _, want := range []error{io.ErrUnexpectedEOF, context.Canceled} {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		f, err := fsys.WithContext(ctx).Create("log")
		must(t, err)
		defer f.Close()
		_, err = f.WriteString("head")
		must(t, err)
		r, w := io.Pipe()
		var g errgroup.Group
		var n int64
		g.Go(func() (err error) {
			n, err = f.ReadFrom(r)
			return err
		})
		_, err = io.WriteString(w, "one")
		must(t, err)
		waitFor(t, func() bool {
			info, err := fsys.Stat("log")
			return err == nil && info.Size() == 7
		})
		if want == context.Canceled {
			cancel()
			_, err = io.WriteString(w, "two")
			must(t, err)
		}
		must(t, w.CloseWithError(io.ErrUnexpectedEOF))
		if err := g.Wait(); n != 3 || !errors.Is(err, want) {
			t.Errorf("ReadFrom = %d, %v, want 3, %v", n, err, want)
		}
	}
}

// waitFor polls ok until it is true, for at most 30 s.
func waitFor(t *testing.T, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(30 * time.Second); !ok(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("condition not met within 30 s")
		}
	}
}

// TestCrossClientVisibility checks that writes, truncates and size changes are immediately visible
// to another client that has the file open.
func TestCrossClientVisibility(t *testing.T) {
	d := startNode(t)
	one, two := d.dial(t), d.dial(t)
	w, err := one.Create("f")
	must(t, err)
	defer w.Close()
	r, err := two.Open("f")
	must(t, err)
	defer r.Close()
	buf := make([]byte, 2*chunkBytes)
	want := []byte{}
	for i, n := range []int{3, chunkBytes, 10, 1} {
		p := bytes.Repeat([]byte{byte('a' + i)}, n)
		_, err := w.Write(p)
		must(t, err)
		want = append(want, p...)
		if k, err := r.ReadAt(buf, 0); err != io.EOF || !bytes.Equal(buf[:k], want) {
			t.Fatalf("after write %d the other client reads %d bytes, %v, want %d", i, k, err, len(want))
		}
		if info, err := two.Stat("f"); err != nil || info.Size() != int64(len(want)) {
			t.Fatalf("after write %d, Stat on the other client = %v, %v", i, info, err)
		}
	}
	must(t, w.Truncate(5))
	if k, err := r.ReadAt(buf, 0); err != io.EOF || !bytes.Equal(buf[:k], want[:5]) {
		t.Errorf("after the truncation the other client reads %d bytes, %v", k, err)
	}
	must(t, two.Truncate("f", 2))
	must(t, w.Close())
	must(t, one.Sync())
	if info, err := two.Stat("f"); err != nil || info.Size() != 2 {
		t.Errorf("after the writer's close the size is %v, %v, want 2", info.Size(), err)
	}
}

// TestTruncateWithUnreportedWrites truncates by path a file that the same client is still writing.
func TestTruncateWithUnreportedWrites(t *testing.T) {
	fsys := startNode(t).dial(t)
	for name, truncate := range map[string]func(string) error{
		"Truncate": func(name string) error { return fsys.Truncate(name, 0) },
		"Create": func(name string) error {
			f, err := fsys.Create(name)
			if err == nil {
				err = f.Close()
			}
			return err
		},
	} {
		f, err := fsys.Create(name)
		must(t, err)
		_, err = f.Write(make([]byte, 100))
		must(t, err)
		must(t, truncate(name))
		if info, err := fsys.Stat(name); err != nil || info.Size() != 0 {
			t.Errorf("size after %s = %d, %v, want 0", name, info.Size(), err)
		}
		must(t, f.Close())
		must(t, fsys.Sync())
		if info, err := fsys.Stat(name); err != nil || info.Size() != 0 {
			t.Errorf("size after %s and the writer's close = %d, %v, want 0", name, info.Size(), err)
		}
	}
}

func TestAppendersDoNotOverwriteEachOther(t *testing.T) {
	d := startNode(t)
	const writers, lines = 4, 50
	var g errgroup.Group
	for w := range writers {
		fsys := d.dial(t)
		g.Go(func() error {
			f, err := fsys.OpenFile("log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
			if err != nil {
				return err
			}
			for i := range lines {
				if _, err := fmt.Fprintf(f, "%d %04d\n", w, i); err != nil {
					return err
				}
			}
			return f.Close()
		})
	}
	must(t, g.Wait())
	data, err := d.dial(t).ReadFile("log")
	must(t, err)
	next := [writers]int{}
	for line := range bytes.SplitSeq(bytes.TrimSuffix(data, []byte("\n")), []byte("\n")) {
		var w, i int
		if _, err := fmt.Sscanf(string(line), "%d %04d", &w, &i); err != nil || i != next[w] {
			t.Fatalf("line %q, want number %d of writer %d", line, next[w], w)
		}
		next[w]++
	}
	if next != [writers]int{lines, lines, lines, lines} {
		t.Errorf("lines per writer: %v", next)
	}
}

func TestParallelWriters(t *testing.T) {
	d := startNode(t)
	fsys := d.dial(t)
	const parts, size = 16, chunkBytes/2 + 13
	f, err := fsys.Create("f")
	must(t, err)
	var g errgroup.Group
	for i := range parts {
		g.Go(func() error {
			_, err := f.WriteAt(bytes.Repeat([]byte{byte(i + 1)}, size), int64(i*size))
			return err
		})
	}
	must(t, g.Wait())
	must(t, f.Close())
	data, err := d.dial(t).ReadFile("f")
	if err != nil || len(data) != parts*size {
		t.Fatalf("ReadFile = %d bytes, %v", len(data), err)
	}
	for i, b := range data {
		if int(b) != i/size+1 {
			t.Fatalf("byte %d is %d", i, b)
		}
	}
}

func TestUnlinkedFileLivesUntilClose(t *testing.T) {
	d := startNode(t)
	fsys, other := d.dial(t), d.dial(t)
	data := bytes.Repeat([]byte("data"), chunkBytes)
	must(t, fsys.WriteFile("f", data, 0o644))
	f, err := fsys.Open("f")
	must(t, err)
	defer f.Close()
	must(t, other.Remove("f"))
	time.Sleep(time.Second) // long enough for garbage collection if the open were not tracked
	if got, err := io.ReadAll(f); err != nil || !bytes.Equal(got, data) {
		t.Errorf("reading the unlinked file = %d bytes, %v", len(got), err)
	}
}

func TestAttributesAfterClose(t *testing.T) {
	fsys := startNode(t).dial(t)
	before := time.Now().Add(-time.Second)
	must(t, fsys.WriteFile("f", make([]byte, 5000), 0o644))
	for _, moment := range []string{"at once", "after the report"} {
		info, err := fsys.Stat("f")
		must(t, err)
		a := info.Sys().(*client.Attr)
		if a.Size != 5000 || a.Blocks != 16 || info.ModTime().Before(before) {
			t.Errorf("%s: size %d, blocks %d, mtime %v", moment, a.Size, a.Blocks, info.ModTime())
		}
		must(t, fsys.Sync())
	}
	// As in cp -p: the write report must not overwrite times that were set before Close.
	f, err := fsys.Create("g")
	must(t, err)
	_, err = f.WriteString("x")
	must(t, err)
	old := time.Unix(1_000_000, 0)
	must(t, fsys.Chtimes("g", old, old))
	must(t, f.Close())
	must(t, fsys.Sync())
	if info, err := fsys.Stat("g"); err != nil || !info.ModTime().Equal(old) {
		t.Errorf("mtime after Chtimes and Close = %v, %v, want %v", info.ModTime(), err, old)
	}
}

func TestClosedFile(t *testing.T) {
	fsys := startNode(t).dial(t)
	f, err := fsys.Create("f")
	must(t, err)
	must(t, f.Close())
	_, readErr := f.Read(make([]byte, 1))
	_, writeErr := f.Write([]byte("x"))
	_, statErr := f.Stat()
	for name, err := range map[string]error{
		"Read": readErr, "Write": writeErr, "Stat": statErr, "Sync": f.Sync(), "Close": f.Close(),
	} {
		if !errors.Is(err, fs.ErrClosed) {
			t.Errorf("%s on a closed file = %v, want fs.ErrClosed", name, err)
		}
	}
}

func TestOpenModes(t *testing.T) {
	fsys := startNode(t).dial(t)
	must(t, fsys.WriteFile("f", []byte("x"), 0o644))
	r, err := fsys.Open("f")
	must(t, err)
	defer r.Close()
	if _, err := r.Write([]byte("y")); errnoOf(err) != syscall.EBADF {
		t.Errorf("Write to a file opened for reading = %v, want EBADF", err)
	}
	w, err := fsys.OpenFile("f", os.O_WRONLY, 0)
	must(t, err)
	defer w.Close()
	if _, err := w.Read(make([]byte, 1)); errnoOf(err) != syscall.EBADF {
		t.Errorf("Read of a file opened for writing = %v, want EBADF", err)
	}
	created, err := fsys.OpenFile("none", os.O_RDONLY|os.O_CREATE, 0)
	must(t, err)
	if n, err := created.Read(make([]byte, 1)); n != 0 || err != io.EOF {
		t.Errorf("Read of a new file = %d, %v", n, err)
	}
	must(t, created.Close())
}

// TestCorruptionAffectsOnlyItsSector flips a bit on the disk of a stopped node.
func TestCorruptionAffectsOnlyItsSector(t *testing.T) {
	d := startNode(t)
	fsys := d.dial(t)
	data := make([]byte, chunkBytes)
	for i := range data {
		data[i] = byte(rand.Uint32())
	}
	must(t, fsys.WriteFile("f", data, 0o644))
	must(t, fsys.Sync())
	d.halt(t)
	const bad = 5 * 4096 // offset of the corrupt sector
	flipOnDisk(t, d.cfg.Node.DataDir, data[bad:bad+64])
	d.start(t)
	d.waitReady(t)
	f, err := fsys.Open("f")
	must(t, err)
	defer f.Close()
	buf := make([]byte, len(data))
	if n, err := f.ReadAt(buf, 0); n != bad || errnoOf(err) != syscall.EIO || !bytes.Equal(buf[:n], data[:n]) {
		t.Errorf("ReadAt = %d, %v, want the %d bytes before the corrupt sector and EIO", n, err, bad)
	}
	if n, err := f.ReadAt(buf[bad+4096:], bad+4096); err != nil || !bytes.Equal(buf[bad+4096:], data[bad+4096:]) {
		t.Errorf("ReadAt past the corrupt sector = %d, %v", n, err)
	}
}

// flipOnDisk flips a bit in the first occurrence of pattern in the files under dir.
func flipOnDisk(t *testing.T, dir string, pattern []byte) {
	t.Helper()
	flipped := false
	must(t, filepath.WalkDir(dir, func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() || flipped {
			return err
		}
		f, err := os.OpenFile(name, os.O_RDWR, 0)
		if err != nil {
			return err
		}
		defer f.Close()
		head := make([]byte, 64<<20)
		n, err := io.ReadFull(f, head)
		if err != nil && err != io.ErrUnexpectedEOF && err != io.EOF {
			return err
		}
		if i := bytes.Index(head[:n], pattern); i >= 0 {
			flipped = true
			_, err = f.WriteAt([]byte{pattern[0] ^ 1}, int64(i))
			return err
		}
		return nil
	}))
	if !flipped {
		t.Fatal("pattern not found on disk")
	}
}

var _ ioFile = (*client.File)(nil)

// TestMtimeStableAcrossClose checks that the write report does not alter an mtime that has already
// been observed. Applications would interpret that as a modification.
func TestMtimeStableAcrossClose(t *testing.T) {
	fsys := startNode(t).dial(t)
	for i := range 20 {
		name := fmt.Sprint("f", i)
		f, err := fsys.Create(name)
		must(t, err)
		_, err = f.WriteString("x")
		must(t, err)
		info, err := f.Stat()
		must(t, err)
		must(t, f.Close())
		want := info.ModTime()
		for end := time.Now().Add(25 * time.Millisecond); time.Now().Before(end); {
			info, err := fsys.Stat(name)
			must(t, err)
			if !info.ModTime().Equal(want) {
				t.Fatalf("file %d: mtime was %v, is %v", i, want, info.ModTime())
			}
		}
	}
}
