package remotewrite

import (
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// ParseImportParams returns the defaults that a text import sets for its samples: the labels in
// extra_label=name=value, and the time in timestamp, or else now, in Unix milliseconds.
func ParseImportParams(params url.Values, now time.Time) (extra []labels.Label, at int64, err error) {
	for _, p := range params["extra_label"] {
		name, value, ok := strings.Cut(p, "=")
		if !ok || !model.UTF8Validation.IsValidLabelName(name) {
			return nil, 0, fmt.Errorf("extra_label %q is not name=value", p)
		}
		extra = append(extra, labels.Label{Name: name, Value: value})
	}
	at = now.UnixMilli()
	if p := params.Get("timestamp"); p != "" {
		at, err = strconv.ParseInt(p, 10, 64)
		if err != nil {
			return nil, 0, fmt.Errorf("invalid timestamp %q: want Unix milliseconds", p)
		}
	}
	return extra, at, nil
}
