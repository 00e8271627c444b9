package readahead

import (
	"context"
	"errors"
	"testing"

	"github.com/benchfs/benchfs/rpc"
)

// With any other cause, discarding a block could close a connection that other calls share.
func TestDiscardedBlockIsUnneeded(t *testing.T) {
	withServer(t, func(t *testing.T, s *server) {
		read := func(ctx context.Context, _ []byte, _ int64) (int, error) {
			<-ctx.Done()
			return 0, context.Cause(ctx)
		}
		b := s.pool.fetch(read, extent{0, page})
		b.Release()
		<-b.done
		if !errors.Is(b.err, rpc.ErrUnneeded) {
			t.Errorf("canceled with %v", b.err)
		}
	})
}
