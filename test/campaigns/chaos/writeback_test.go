package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/transport/loopback"
)

// enableWriteBack makes a client buffer writes like a mount.
func enableWriteBack(fsys *client.FS) {
	volume.Unwrap(fsys).EnableWriteBack()
	time.Sleep(15 * time.Second) // a new leader does not know the readers yet
}

func (s *stalledWriter) writeAt(f *client.File, p []byte, off int) {
	s.t.Helper()
	_, err := f.WriteAt(p, int64(off))
	s.must(err)
}

// A buffer whose delegation is revoked with any one request missing leaves a prefix of the file, which
// ends with a whole append. The rest follows when the writer returns.
func TestStalledFlushLeavesNoGap(t *testing.T) {
	const record = chunkBytes * 3 / 4
	for _, tt := range []struct {
		name                  string
		flag, records, stride int
		stuck                 []int // chunks
	}{
		{"appends", os.O_APPEND, 5, record, []int{0, 1, 3}},
		{"pipelined", 0, 200, record, []int{0, 30, 64, 100}},
		{"holes", 0, 4, chunkBytes, []int{0, 1, 3}},
	} {
		for _, stuck := range tt.stuck {
			t.Run(fmt.Sprint(tt.name, stuck), func(t *testing.T) {
				simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
					enableWriteBack(s.writer)
					f, want := s.open(s.writer, tt.flag), make([]byte, (tt.records-1)*tt.stride+record)
					for i := range tt.records {
						copy(want[i*tt.stride:], repeat('a', record))
					}
					want[stuck*chunkBytes] = stuckByte
					for i := range tt.records {
						_, err := volume.Unwrap(f).WriteAt(s.t.Context(), want[i*tt.stride:][:record],
							int64(i*tt.stride))
						s.must(err)
					}
					resume := s.start(func() error { return volume.Unwrap(f).Flush(s.t.Context()) })
					if got := s.revoke(); !bytes.HasPrefix(want, got) || len(got) > stuck*chunkBytes ||
						tt.flag != 0 && len(got)%record != 0 {
						t.Errorf("file holds %s", describeRuns(got))
					}
					resume()
					s.revoke()
					s.expect(want)
				})
			})
		}
	}
}

// A flush that no call waits for outlasts the timeout.
func TestFlushOutlastsOutage(t *testing.T) {
	simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
		enableWriteBack(s.writer)
		f := s.open(s.writer, 0)
		s.writeAt(f, []byte("kept"), 0)
		s.Net.Isolate("writer")
		time.Sleep(2 * time.Minute)
		s.Net.Heal()
		time.Sleep(15 * time.Second)
		s.expect([]byte("kept"))
		s.must(f.Sync())
	})
}

func TestFlushTimesOut(t *testing.T) {
	simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
		enableWriteBack(s.writer)
		f := s.open(s.writer, 0)
		s.writeAt(f, []byte{stuckByte}, 0)
		if err := volume.Unwrap(f).Flush(s.t.Context()); !errors.Is(err, syscall.EIO) {
			t.Errorf("Flush = %v, want EIO", err)
		}
		s.link.released.Store(true)
		time.Sleep(time.Minute)
		s.expect(nil)
	})
}

// A writer that has missed a revocation must not buffer writes that would then be discarded.
func TestWriteAfterMissedRevocation(t *testing.T) {
	simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
		enableWriteBack(s.writer)
		f := s.open(s.writer, 0)
		s.writeAt(f, []byte("a"), 0)
		s.must(f.Sync())
		s.revoke()
		g := s.open(s.other, 0)
		s.writeAt(g, []byte("b"), 1)
		s.must(g.Close())
		time.Sleep(5 * time.Second)
		s.Net.Heal()
		time.Sleep(5 * time.Second)
		s.writeAt(f, []byte("c"), 2)
		s.must(f.Sync())
		s.expect([]byte("abc"))
	})
}

// A reader whose session has expired sees the overwrites that have been buffered since.
func TestExpiredReaderSeesBufferedOverwrite(t *testing.T) {
	simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
		enableWriteBack(s.other)
		s.must(s.writer.WriteFile("f", []byte("old"), 0o644))
		reader, err := s.writer.Open("f")
		s.must(err)
		s.Net.Isolate("writer")
		time.Sleep(2 * sessionTimeout)
		s.writeAt(s.open(s.other, 0), []byte("new"), 0)
		s.Net.Heal()
		got := make([]byte, 3)
		if _, err := reader.ReadAt(got, 0); err != nil || string(got) != "new" {
			t.Errorf("read = %q, %v", got, err)
		}
	})
}

// Overwrites that were synced with their request survive a power failure, and so does their mtime.
func TestSyncedFlushAtPowerLoss(t *testing.T) {
	for _, replicas := range []int{1, 3} {
		runPowerLoss(t, fmt.Sprint(replicas), replicas, func(p *powerLoss) {
			enableWriteBack(p.writer)
			start := time.Now()
			p.write([]byte("x"), 0)
			p.write([]byte("y"), 99)
			p.must(p.file.Sync())
			p.rebootAndExpireWriter()
			p.expect(0, slices.Concat([]byte("x"), syncedData[:98], []byte("y")), nil)
			if info, err := p.writer.Stat("/f"); err != nil || info.ModTime().Before(start) {
				p.Errorf("Stat = %v, %v; want an mtime from %v on", info, err, start)
			}
		})
	}
}

// A buffer outlives both its session and the handle that wrote last, whose process may have been killed.
func TestFlushAfterCloseAndExpiry(t *testing.T) {
	simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
		enableWriteBack(s.writer)
		f := s.open(s.writer, 0)
		s.writeAt(f, []byte("kept"), 0)
		s.Net.Isolate("writer")
		s.must(volume.Unwrap(f).Close())
		time.Sleep(2 * sessionTimeout)
		s.Net.Heal()
		time.Sleep(15 * time.Second)
		s.expect([]byte("kept"))
	})
}

// A reader sees the writes that were still buffered when the nodes lost power. The test does not run in
// parallel, because failpoints are global.
func TestBufferedWritesAtPowerLoss(t *testing.T) {
	if err := failpoint.Set("mount.buffer.age", "error(EAGAIN)"); err != nil {
		t.Skip(err)
	}
	t.Cleanup(func() { _ = failpoint.Set("mount.buffer.age", "") })
	runPowerLoss(t, "append", 1, func(p *powerLoss) {
		enableWriteBack(p.writer)
		p.write(unsyncedData, 100)
		p.reboot()
		time.Sleep(10 * time.Second)
		p.expect(0, slices.Concat(syncedData, unsyncedData), nil)
	})

	// Some readers arrive after the writer has reported, but before it has a new delegation.
	readMany := func(p *powerLoss) {
		enableWriteBack(p.writer)
		p.write(unsyncedData, 100)
		reader := p.c.Client()
		defer reader.Close()
		p.reboot()
		p.c.Net.Configure(loopback.Config{MinDelay: 5 * time.Millisecond, MaxDelay: 5 * time.Millisecond})
		_, err := reader.Stat("/") // waits for a leader
		p.must(err)
		var readers sync.WaitGroup
		for i := range 400 {
			readers.Go(func() {
				time.Sleep(time.Duration(i) * 5 * time.Millisecond)

				// A stat would not do: it shows the committed size for as long as the file's only replica is offline.
				if data, err := reader.ReadFile("/f"); err != nil || len(data) != 200 {
					p.Errorf("reader %d has read %d bytes, %v; want 200", i, len(data), err)
				}
			})
		}
		readers.Wait()
	}

	// The order of events varies, and in about one run of 13 no reader arrives at that time.
	for range 3 {
		runPowerLoss(t, "many readers", 1, readMany)
	}
}

// The program makes no further call that could return the error.
func TestMountRecordsWritesLostToPowerFailure(t *testing.T) {
	run := func(name string, lose func(*powerLoss)) {
		runPowerLoss(t, name, 1, func(p *powerLoss) {
			v := volume.Unwrap(p.writer)
			v.EnableLeases(func(posix.Ino, string) func() { return nil }, false)
			p.write(unsyncedData, 100)
			lose(p)
			p.must(v.Drain(p.Context()))
			files, _ := v.Losses.List()
			if len(files) != 1 || !strings.HasPrefix(files[0].Reason, string(losses.UnsyncedWrites)) {
				p.Errorf("the losses are %v, want the unsynced writes of one file", files)
			}
		})
	}
	run("expired session", (*powerLoss).rebootAndExpireWriter)
	run("ignored fsync", func(p *powerLoss) {
		p.reboot()
		_ = p.file.Sync()
	})
}

func TestRevocationKeepsMtimeSetAfterWrite(t *testing.T) {
	simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
		enableWriteBack(s.writer)
		f, past := s.open(s.writer, 0), time.Unix(1000, 0)
		s.writeAt(f, []byte("kept"), 0)
		set := &command.SetAttr{
			At: command.At{Dir: volume.Unwrap(f).Ino()}, Mask: command.SetMtime, Mtime: posix.TimeOf(past),
		}
		_, err := volume.Unwrap(s.writer).Mutate(s.t.Context(), &posix.Cred{}, set)
		s.must(err)
		s.revoke()
		s.Net.Heal()
		s.must(f.Sync())
		s.expect([]byte("kept"))
		if info, err := s.other.Stat("f"); err != nil || !info.ModTime().Equal(past) {
			t.Errorf("Stat = %v, %v; want mtime %v", info, err, past)
		}
	})
}

func TestCloseWaitsForSlowFlush(t *testing.T) {
	simulateStalledWriter(t, 1, 1, func(s *stalledWriter) {
		enableWriteBack(s.writer)
		s.writeAt(s.open(s.writer, 0), []byte{stuckByte}, 0)
		time.AfterFunc(12*time.Second, func() { s.link.released.Store(true) })
		s.must(volume.Unwrap(s.writer).Close())
		s.expect([]byte{stuckByte})
	})
}
