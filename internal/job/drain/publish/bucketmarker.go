package publish

import (
	"context"
	"errors"
	"net/http"
	"sync"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
)

// markerSupport says whether a server stores keys that end with a slash. If it does not, only the manifest has the
// attributes of directories, and the empty ones.
type markerSupport struct {
	mu         sync.Mutex
	isKnown    bool
	areRefused bool
}

// refusesMarkers tries a marker once, in the directory of a transaction. A real one cannot serve as the test: a server
// such as rclone drops the slash, and would put a file in the place of an empty directory.
func (b *bucket) refusesMarkers(ctx context.Context, t *txn) (bool, error) {
	m := &b.markers
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.isKnown {
		return m.areRefused, nil
	}

	probe := t.join("marker")
	_, err := b.store.Put(ctx, store.NewImpliedDir(probe), nil)
	response, _ := errors.AsType[minio.ErrorResponse](err)
	switch {
	case err == nil:
		stored, err := b.listBelow(ctx, probe, 1)
		if err != nil {
			return false, err
		}
		m.areRefused = len(stored) > 0 && stored[0].Path == probe
	case store.IsFull(err):
		return false, err
	case response.StatusCode == http.StatusBadRequest, response.StatusCode == http.StatusNotImplemented:
		m.areRefused = true
	default:
		return false, err
	}

	m.isKnown = true
	return m.areRefused, nil
}
