package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// DefaultUser is the UID of the quota that applies to each user who has none of their own, except root.
const DefaultUser uint32 = command.DefaultUser

// Usage is what a quota counts. In a limit, a zero field means unlimited.
type Usage struct {
	Files int64 `json:"files"` // inodes of any type
	Bytes int64 `json:"bytes"` // logical size of regular files, including holes
}

// Quota is the quota of a directory or a user, and its usage.
type Quota struct {
	Path     string `json:"path,omitempty"` // of a directory; "#" and its inode number if the name was not found
	UID      uint32 `json:"uid,omitempty"`  // of a user, or DefaultUser
	Limit    Usage  `json:"limit"`
	Used     Usage  `json:"used"`
	Counting bool   `json:"counting,omitempty"` // Used is incomplete until the leader has counted the tree
	Default  bool   `json:"default,omitempty"`  // the user has the limit of DefaultUser
}

// SetDirQuota replaces the quota of a directory tree; a zero limit removes it. It reports whether the
// leader is still counting the tree's usage, which it finishes in the background.
func (c *Client) SetDirQuota(ctx context.Context, path string, limit Usage) (counting bool, _ error) {
	r, err := route.CallLeader(ctx, c.v.Cluster, wire.SetQuota,
		&wire.SetQuotaRequest{Path: cmp.Or(path, "/"), Limit: command.Usage(limit)})
	if err != nil {
		return false, fmt.Errorf("set the quota of %s: %w", path, err)
	}
	return r.Counting, nil
}

// SetUserQuota replaces the quota on the files that a user owns; a zero limit removes it. It returns
// EINVAL for root.
func (c *Client) SetUserQuota(ctx context.Context, uid uint32, limit Usage) error {
	_, err := route.CallLeader(ctx, c.v.Cluster, wire.SetQuota,
		&wire.SetQuotaRequest{UID: uid, Limit: command.Usage(limit)})
	return err
}

// ListQuotas returns the quotas of directories by path, then those of users by UID. These include each
// user who owns files and has the default quota.
func (c *Client) ListQuotas(ctx context.Context) ([]Quota, error) {
	all := []Quota{}
	for {
		r, err := route.CallLeader(ctx, c.v.Cluster, wire.ListQuotas, &wire.ListQuotasRequest{Skip: uint32(len(all))})
		if err != nil {
			return nil, err
		} else if len(r.Quotas) == 0 {
			break
		}
		for _, q := range r.Quotas {
			if q.Dir != 0 && q.Path == "" {
				q.Path = fmt.Sprint("#", q.Dir)
			}
			all = append(all, Quota{q.Path, q.UID, Usage(q.Limit), Usage(q.Used), q.Counting, q.Default})
		}
	}

	// Directories sort first because their UID is 0, and root cannot have a quota.
	slices.SortFunc(all, func(a, b Quota) int { return cmp.Or(cmp.Compare(a.UID, b.UID), cmp.Compare(a.Path, b.Path)) })
	return all, nil
}
