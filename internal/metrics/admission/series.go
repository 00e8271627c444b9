package admission

import (
	"hash/maphash"
	"net/http"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
)

// Sender is the origin of a write. Later values take precedence if several write to one series.
type Sender uint8

// Origins of writes.
const (
	External    Sender = iota // programs outside the cluster, and the operator's rules
	BuiltinRule               // separate from Node, because external series can inflate its results
	Node                      // a member that pushes its own metrics
)

// SeriesLimits configures a [SeriesTable]. Bytes are as estimated by [EstimateSeriesBytes].
type SeriesLimits struct {
	Series     int // active external series
	Labels     int // per external series, including the metric name
	LabelBytes int // per name or value of an external series

	ExternalBytes, RuleBytes int64
	TotalBytes               int64 // what the other senders cannot use is reserved for nodes
}

// SeriesTable tracks the active series: those admitted since the next to last call of Expire. It is
// safe for concurrent use.
type SeriesTable struct {
	limits     SeriesLimits
	rejections Rejections
	seed       maphash.Seed

	mu      sync.Mutex
	active  map[uint64]activeSeries // by hash of the labels
	usage   [Node + 1]usage
	closed  bool // new external series are rejected
	scratch []byte
}

// usage is the number and the estimated memory of active series.
type usage struct{ series, bytes int64 }

type activeSeries struct {
	bytes  int32
	sender Sender
	recent bool // admitted since the last call of Expire
}

// NewSeriesTable returns an empty table.
func NewSeriesTable(limits SeriesLimits, rejections Rejections) *SeriesTable {
	return &SeriesTable{
		limits: limits, rejections: rejections, seed: maphash.MakeSeed(), active: map[uint64]activeSeries{},
	}
}

// EstimateSeriesBytes returns the memory of a series in the TSDB head, with its index entries but
// without samples.
func EstimateSeriesBytes(ls labels.Labels) int64 {
	return 768 + 96*int64(ls.Len()) + int64(ls.ByteSize())
}

// Admit marks a series as active, or returns an [*Error] if it is new and exceeds a limit.
// extraBytes is memory that the series needs in addition to [EstimateSeriesBytes].
//
// The status is 400 rather than 429: a retry would hold up the sender's other series.
func (t *SeriesTable) Admit(ls labels.Labels, extraBytes int64, from Sender) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	key := t.hash(ls)
	s, known := t.active[key]
	if known {
		// The series may pass to a sender of higher precedence. It is counted again below, for whichever sender has
		// it then.
		t.account(s, -1)
	} else {
		bytes := EstimateSeriesBytes(ls) + extraBytes
		if err := t.checkNew(ls, bytes, from); err != nil {
			return err
		}
		s.bytes = int32(bytes)
	}
	s.sender = max(s.sender, from)
	s.recent = true
	t.active[key] = s
	t.account(s, 1)
	return nil
}

// Restore adds a series from before a restart as external, and reports whether there was room.
func (t *SeriesTable) Restore(ls labels.Labels) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := activeSeries{bytes: int32(EstimateSeriesBytes(ls))}
	external := t.usage[External]
	if external.series >= int64(t.limits.Series) || external.bytes+int64(s.bytes) > t.limits.ExternalBytes {
		return false
	}
	key := t.hash(ls)
	if _, known := t.active[key]; !known {
		t.active[key] = s
		t.account(s, 1)
	}
	return true
}

func (t *SeriesTable) hash(ls labels.Labels) uint64 {
	t.scratch = ls.Bytes(t.scratch)
	return maphash.Bytes(t.seed, t.scratch)
}

func (t *SeriesTable) account(s activeSeries, sign int64) {
	t.usage[s.sender].series += sign
	t.usage[s.sender].bytes += sign * int64(s.bytes)
}

func (t *SeriesTable) checkNew(ls labels.Labels, bytes int64, from Sender) error {
	if from == External {
		if err := t.checkExternal(ls); err != nil {
			return err
		}
	}
	limits := [...]int64{External: t.limits.ExternalBytes, BuiltinRule: t.limits.RuleBytes, Node: t.limits.TotalBytes}
	total := t.usage[External].bytes + t.usage[BuiltinRule].bytes + t.usage[Node].bytes
	if t.usage[from].bytes+bytes > limits[from] || total+bytes > t.limits.TotalBytes {
		return t.rejections.Reject("series_bytes", http.StatusBadRequest,
			"no memory for new series (%d active); send fewer series or shorter labels, or raise metrics.memory_mb",
			len(t.active))
	}
	return nil
}

func (t *SeriesTable) checkExternal(ls labels.Labels) error {
	count := 0
	longest := 0
	ls.Range(func(l labels.Label) {
		count++
		longest = max(longest, len(l.Name), len(l.Value))
	})
	reject := t.rejections.Reject
	status := http.StatusBadRequest
	switch l := t.limits; {
	case count > l.Labels:
		return reject("labels", status, "%d labels exceed the limit of %d; see metrics.max_labels", count, l.Labels)
	case longest > l.LabelBytes:
		return reject("label_bytes", status,
			"label of %d bytes exceeds the limit of %d; see metrics.max_label_bytes", longest, l.LabelBytes)
	case t.usage[External].series >= int64(l.Series):
		return reject("series", status, "limit of %d active series reached; see metrics.max_series", l.Series)
	case t.closed:
		return reject("series_bytes", status,
			"no memory for new series until old blocks expire; see metrics.memory_mb and metrics.retention")
	}
	return nil
}

// SetClosed sets whether all new external series are rejected.
func (t *SeriesTable) SetClosed(closed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.closed = closed
}

// Expire forgets the series that have not been admitted since the previous call.
func (t *SeriesTable) Expire() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, s := range t.active {
		if s.recent {
			s.recent = false
			t.active[key] = s
		} else {
			delete(t.active, key)
			t.account(s, -1)
		}
	}
}
