package timing

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

const (
	// inodeWeight is the weight of a change without data. It only has to be positive, and small beside a checkpoint.
	inodeWeight = 512

	// trickleRatio is how many times faster than a trickle the destination is. If a snapshot falls into a save that is
	// written so slowly, the next round completes it in a tenth of the time that the save took.
	trickleRatio = 10

	// maxSaveTime is the longest that a save is assumed to take. Longer activity is the job's way of working.
	maxSaveTime = 10 * time.Minute

	// maxFileWeight keeps sparse files of exabytes from overflowing a sum of weights.
	maxFileWeight = 1 << 40
)

// scale weighs observations.
type scale struct {
	filling map[posix.Ino]fill // the files that have been open since their creation or truncation

	lastEvent time.Time           // the last observation that showed more than appends
	appended  map[posix.Ino]int64 // the sizes of the files that have grown since then, and since the last round began
}

// fill is the writing of a file from its creation or truncation until its close.
type fill struct {
	start time.Time
	bytes int64 // written so far, plus those that the truncation has discarded, which are likely to be written again
}

// trickle returns how many bytes a program can write in d without burdening a destination of the given speed.
func trickle(bytesPerSec int64, d time.Duration) int64 {
	return int64(float64(bytesPerSec) * d.Seconds() / trickleRatio)
}

// weigh returns the weight of a, in bytes. maxNoise is the highest weight that can be taken for noise.
func (s *scale) weigh(now time.Time, a snapmeta.Activity, bytesPerSec, maxNoise int64) (weight int64) {
	// What was not observed may be a save. Files that it does not list may also still be open.
	filling := map[posix.Ino]fill{}
	if a.Incomplete {
		weight = maxNoise + 1
		if s.filling != nil {
			filling = s.filling
		}
	}

	hasEvent := a.Incomplete
	for _, n := range a.Inodes {
		f, isFilling := s.filling[n.Ino]
		if n.Events&(snapmeta.Created|snapmeta.Truncated) != 0 {
			f = fill{start: now, bytes: min(n.Shrunk, maxFileWeight)}
			isFilling = true
		}
		f.bytes += min(n.Grown, maxFileWeight)
		age := now.Sub(f.start)
		if isFilling && n.Open {
			filling[n.Ino] = f
		}
		hasEvent = hasEvent || n.Events != 0
		if n.Grown > 0 {
			s.appended[n.Ino] = n.Size
		}

		// Such a file is either being saved or a log, and only time can tell. It is judged by its average speed, since
		// a save may write in bursts and compute in between.
		isSave := isFilling && age < maxSaveTime && (age < noiseAfter || f.bytes > trickle(bytesPerSec, age))
		switch {
		case n.Events&snapmeta.Overwritten != 0:
			// How much was overwritten is not known, and the rest of the file may be about to follow.
			weight += inodeWeight + min(n.Size, maxFileWeight)
		case isSave:
			weight += inodeWeight + min(f.bytes, maxFileWeight)
		case n.Events != 0, n.Grown > maxNoise:
			weight += inodeWeight + min(n.Grown, maxFileWeight)
		}
		// What remains are slow appends. They have no weight, because any prefix of a log is a log.
	}

	// A save ends with nothing but appends and a close, and must not be left to wait like a log.
	for ino := range s.filling {
		_, isOpen := filling[ino]
		hasEvent = hasEvent || !isOpen
	}
	if hasEvent {
		s.lastEvent = now
		clear(s.appended)
	}
	s.filling = filling
	return weight
}
