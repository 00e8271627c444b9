package volume

import (
	"context"
	"os"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// CreateTmpfile is like [Volume.Open] with O_TMPFILE|O_WRONLY and mode 0600, but requests a layout instead of
// inheriting that of dir.
func (v *Volume) CreateTmpfile(
	ctx context.Context, cred *posix.Cred, dir command.At, layout placement.Layout,
) (h *Handle, err error) {
	charged := v.Usage.Find(ctx, cred, dir)
	err = v.withSession(ctx, func(s *sessionState) error {
		h = &Handle{sessions: v.sessions, cred: cred, flag: os.O_WRONLY, account: charged}
		return h.initWriter(ctx, s, &command.Create{At: dir, Mode: 0o600, Write: true, Tmpfile: true, Layout: layout})
	})
	if err != nil {
		return nil, err
	}
	return h, nil
}

// Layout returns the layout of the file, which must be regular.
func (h *Handle) Layout() placement.Layout { return h.f.Layout() }
