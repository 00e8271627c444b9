// Package admin administers a BenchFS cluster: status, membership changes, fsck, scrub, metadata
// backup, recovery from quorum loss, and diagnostics.
//
// Requests to the metadata leader are retried across leader failover for up to
// [client.Config.Timeout], and then fail with [client.ErrUnavailable]. A rejected request returns
// an error that wraps a syscall.Errno.
package admin

import (
	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/volume"
)

// Client issues administrative requests. It is safe for concurrent use.
type Client struct{ v *volume.Volume }

// New returns a Client that shares the connections of fsys. It holds no resources of its own and is
// valid until fsys is closed.
func New(fsys *client.FS) *Client { return &Client{volume.Unwrap(fsys)} }
