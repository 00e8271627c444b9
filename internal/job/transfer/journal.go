package transfer

import (
	"bufio"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"os"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

// journal records the checksums of the source during a stage-in, so that a resumed one can verify what is in BenchFS
// without reading the slow side again. It claims nothing about the destination, and a lost or torn line only costs a
// copy. So it need not be durable, and its errors are ignored. A nil journal is empty.
type journal struct {
	name string
	sums map[string]string // by journalKey; from earlier runs

	turn chan struct{} // a lock; a mutex that is held across a request would stop the virtual time of tests
	file filetree.File // appended to in turn
}

// openJournal returns nil if the file cannot be opened.
func openJournal(fsys filetree.FS, name string) *journal {
	// In a shared directory, another user could have planted a symlink or a FIFO.
	const flags = os.O_RDWR | os.O_CREATE | os.O_APPEND | syscall.O_NOFOLLOW | syscall.O_NONBLOCK
	file, err := fsys.OpenFile(name, flags, 0o600)
	if err != nil {
		return nil
	}

	// Each read is a round trip, for which the scanner's own buffer is too small.
	j := &journal{name: name, file: file, sums: map[string]string{}}
	j.turn = make(chan struct{}, 1)
	lines := bufio.NewScanner(bufio.NewReaderSize(file, store.SegmentBytes))
	for lines.Scan() {
		key, sum, _ := strings.Cut(lines.Text(), " ")
		j.sums[key] = sum
	}
	return j
}

func journalKey(p piece) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%d\x00%d", p.File.Path, p.File.Version, p.Span.Off, p.Span.Len))
	return hex.EncodeToString(sum[:sha256.Size/2])
}

// lookUp returns the checksum of the source of p, or "".
func (j *journal) lookUp(p piece) string {
	if j == nil || len(j.sums) == 0 {
		return ""
	}
	return j.sums[journalKey(p)]
}

func (j *journal) record(pieces []piece, outcomes []outcome) {
	if j == nil {
		return
	}

	var lines []byte
	for i, o := range outcomes {
		if o.Error == "" && o.Sum != pieces[i].Sum {
			lines = fmt.Appendf(lines, "%s %s\n", journalKey(pieces[i]), o.Sum)
		}
	}

	j.turn <- struct{}{}
	defer func() { <-j.turn }()
	_, _ = j.file.Write(lines)
}
