package control

import (
	"context"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// ReleaseTimeout bounds the optional steps before a stop, which a dead node or a lost quorum would prolong. On a
// healthy cluster they take a few round trips.
const ReleaseTimeout = 2 * time.Second

// DialCluster returns a client with a umask of 0, so that staging preserves modes.
func DialCluster(ctx context.Context, servers []string, files auth.Files) (*client.FS, error) {
	return client.Dial(ctx, client.Config{Servers: servers, Auth: files, Umask: new(posix.Mode)})
}

// CloseClient closes a client for staging, which has synced its changes. c may be nil.
func CloseClient(c *client.FS) {
	if c == nil {
		return
	}
	wait.OrAbandon(ReleaseTimeout, func() { _ = c.Close() })
}
