package admission

import (
	"fmt"

	"github.com/prometheus/client_golang/prometheus"
)

// Error reports an exceeded limit. Its text names the setting that raises the limit, if any.
type Error struct {
	Status int // HTTP status
	text   string
}

func (e *Error) Error() string { return e.text }

// Rejections counts exceeded limits by reason. It is a [prometheus.Collector].
type Rejections struct{ *prometheus.CounterVec }

// NewRejections returns a counter that exports a reason only after it has occurred.
func NewRejections() Rejections {
	return Rejections{prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "benchfs_metrics_rejected_total",
		Help: "Requests, series and metadata entries that the metrics store rejected, by the limit that they exceeded.",
	}, []string{"reason"})}
}

// Count counts one rejection.
func (r Rejections) Count(reason string) { r.WithLabelValues(reason).Inc() }

// Reject counts one rejection and returns it as an [*Error].
func (r Rejections) Reject(reason string, status int, format string, args ...any) error {
	r.Count(reason)
	return &Error{status, fmt.Sprintf(format, args...)}
}
