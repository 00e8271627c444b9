package transfer

import (
	"encoding/json"
	"net/http"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestResponsesOfS3KeepTheirMeaningOnTheWire(t *testing.T) {
	for status, matches := range map[int]func(error) bool{
		http.StatusInsufficientStorage: store.IsFull,
		http.StatusForbidden:           store.IsDenied,
		http.StatusServiceUnavailable:  store.IsUnavailable,
	} {
		data, err := json.Marshal(newOutcome(store.Receipt{}, minio.ErrorResponse{StatusCode: status, Message: "no"}))
		var received outcome
		treetest.Must(t, err, json.Unmarshal(data, &received))
		if !matches(received.err()) {
			t.Errorf("status %d arrives as %+v", status, received)
		}
	}
}
