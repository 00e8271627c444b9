package volume

import (
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
)

// burstPause ends a burst of new files. It is a judgment: longer than the gaps in a loop that writes files, and shorter
// than the computation between two checkpoints. It affects only where data is placed.
const burstPause = time.Second

// createBurst counts the files that a mount creates without a pause, whose local prefixes share one allowance. Its open
// files alone would be no measure, since it may create and close many, and fill them later. The zero value is ready.
type createBurst struct {
	mu    sync.Mutex
	files int       // in the current burst
	turn  uint16    // counts the files of all bursts
	last  time.Time // of the latest create, or close of a new file
}

// next returns the request for a file that is created while open others are being written. It does not count that
// file, whose create may take several attempts.
func (b *createBurst) next(open int, now time.Time) placement.PrefixRequest {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.nextLocked(open, now)
}

// add is like next, and counts the file.
func (b *createBurst) add(open int, now time.Time) placement.PrefixRequest {
	b.mu.Lock()
	defer b.mu.Unlock()
	r := b.nextLocked(open, now)
	b.files++
	b.turn++
	b.last = now
	return r
}

func (b *createBurst) nextLocked(open int, now time.Time) placement.PrefixRequest {
	if now.Sub(b.last) >= burstPause {
		b.files = 0
	}
	return placement.PrefixRequest{Others: uint16(min(max(b.files, open), placement.MaxLocalFiles)), Turn: b.turn}
}

// recordClose continues the burst at the close of a new file, since the time that it took to write is no pause.
func (b *createBurst) recordClose(now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.last = now
}
