package server

import (
	"context"
	"errors"
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// setDataEnd records the end of the file's data in an append reservation, if earlier reservations
// alone do not determine it.
func (l *leader) setDataEnd(ctx context.Context, r *command.ReserveAppend) error {
	r.End = 0
	var layout placement.Layout
	err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		if !s.MayHaveDataPastEOF(r.Ino) {
			return 0
		}
		found, errno := s.Lookup(command.At{Dir: r.Ino}, true, &posix.Cred{}, 0)
		layout = found.Layout
		return errno
	})
	if err != nil || layout.ChunkBytes == 0 {
		return err
	}
	w, err := l.data.queryFileSize(ctx, r.Ino, layout)
	r.End = w.End
	return err
}

// reconcileSize updates the size, block count and times of a file that is open for writing from its
// chunks.
func (l *leader) reconcileSize(ctx context.Context, a *posix.Attr, layout placement.Layout) error {
	for a.Writing && a.Mode.IsRegular() && layout.ChunkBytes != 0 {
		w, err := l.data.queryFileSize(ctx, a.Ino, layout)
		if err != nil {
			return err
		}
		w.Version = a.Version
		reconciled := false
		err = l.term.Read(ctx, func(s *state.State) (errno syscall.Errno) {
			if *a, reconciled = s.ReconciledAttr(&w); reconciled {
				return 0
			}
			// The inode changed while the targets were queried: retry.
			found, errno := s.Lookup(command.At{Dir: w.Ino}, true, &posix.Cred{}, 0)
			*a, layout = found.Attr, found.Layout
			return errno
		})
		if err != nil || reconciled {
			return err
		}
	}
	return nil
}

// reconcileInode is reconcileSize for callers that do not have the file's layout.
func (l *leader) reconcileInode(ctx context.Context, a *posix.Attr) error {
	var found state.InodeInfo
	err := l.term.Read(ctx, func(s *state.State) (errno syscall.Errno) {
		found, errno = s.Lookup(command.At{Dir: a.Ino}, true, &posix.Cred{}, 0)
		return errno
	})
	if errors.Is(err, syscall.ENOENT) || errors.Is(err, syscall.ESTALE) {
		return nil // deleted concurrently: keep the listed attributes
	}
	if err != nil {
		return err
	}
	*a = found.Attr
	return l.reconcileSize(ctx, a, found.Layout)
}

// reconcileAbandoned commits the sizes of files whose writers died without reporting them.
func (l *leader) reconcileAbandoned(ctx context.Context) error {
	files, err := metadata.ReadLocal(ctx, l.cfg.Meta, (*state.State).StaleFiles)
	if err != nil || len(files) == 0 {
		return err
	}
	r := &command.ReportWrites{}
	failed := map[uint8]bool{}
	for _, f := range files {
		if failed[f.Layout.Replicas] {
			continue
		}
		w, e := l.data.queryFileSize(ctx, f.Ino, f.Layout)
		if e != nil { // a dead node must not delay files with a higher replication factor
			err, failed[f.Layout.Replicas] = e, true
			continue
		}
		w.Version = f.Version
		r.Files = append(r.Files, w)
	}
	if len(r.Files) == 0 {
		return err
	}
	return l.term.Submit(ctx, r)
}
