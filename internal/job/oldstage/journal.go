package oldstage

import (
	"bufio"
	"crypto/sha256"
	"fmt"
	"os"
	"strings"
	"sync"
)

// journal records the checksums of the source during a stage-in, so that a resumed run can verify
// what is in BenchFS without reading the slow side again. It claims nothing about the destination,
// so it need not be durable, and errors are ignored. A nil journal is empty.
type journal struct {
	dst  *tree
	name string
	sums map[string]string // by journalKey; from earlier runs

	mu   sync.Mutex
	file file // appended to under mu
}

func openJournal(dst *tree, external string) *journal {
	j := &journal{dst: dst, name: dst.join(nameTag(external) + "journal"), sums: map[string]string{}}
	var err error
	if j.file, err = dst.open(j.name, os.O_RDWR|os.O_CREATE|os.O_APPEND); err != nil {
		return nil
	}
	for lines := bufio.NewScanner(bufio.NewReaderSize(j.file, 1<<20)); lines.Scan(); {
		key, sum, _ := strings.Cut(lines.Text(), " ")
		j.sums[key] = sum
	}
	return j
}

func journalKey(p piece) string {
	h := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%d\x00%d", p.File.Path, p.File.Version, p.Span.Off, p.Span.Len))
	return fmt.Sprintf("%x", h[:16])
}

// lookup returns the checksum of the source of p, or "".
func (j *journal) lookup(p piece) string {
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
	j.mu.Lock()
	defer j.mu.Unlock()
	_, _ = j.file.Write(lines)
}

// close keeps the journal only if the transfer is to be resumed.
func (j *journal) close(keep bool) {
	if j == nil {
		return
	}
	if _ = j.file.Close(); !keep {
		j.dst.discard(entry{}, j.name)
	}
}
