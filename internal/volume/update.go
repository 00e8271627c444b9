package volume

import (
	"context"
	"errors"
	"math"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/rpc/wire"
)

var errNotExclusive = errors.New("write delegation is shared")

// Update reads n bytes at byte offset off, lets edit modify them, and writes them back, atomically
// with respect to other clients. edit may be called repeatedly and must not retain its argument.
func (h *Handle) Update(ctx context.Context, off int64, n int, edit func([]byte)) error {
	return h.update(ctx, off, n, updateOptions{}, edit)
}

type updateOptions struct {
	serial   bool // also exclude this client's other writes
	keepSize bool // write nothing past the end of the file
}

func (h *Handle) update(ctx context.Context, off int64, n int, opts updateOptions, edit func([]byte)) (err error) {
	if err := h.checkIO(ctx, h.writable()); err != nil {
		return err
	}
	b, err := h.beginWrite(ctx, off, n)
	if err != nil {
		return err
	}
	written := 0
	defer func() { b.End(0, written, err) }()
	buf := bufpool.Get(n)
	defer buf.Release()
	need := command.AcquireWrite{End: off + int64(n)}
	update := func(m *mutation) error {
		if !m.grant.Exclusive {
			return errNotExclusive
		}
		stored := min(max(m.eof-off, 0), int64(n))
		clear(buf.B[stored:])
		// The delegation keeps the size valid.
		source := chunkio.Source{File: h.f.File, Generation: math.MaxUint64, User: h.account.ID}
		if _, err := source.ReadStored(ctx, buf.B[:stored], off); err != nil {
			return err
		}
		edit(buf.B)
		data := buf.B
		if opts.keepSize {
			data = data[:stored]
		}
		if len(data) == 0 {
			return nil
		}
		if written, err = m.WriteAt(ctx, data, off, false); written > 0 {
			if !m.record(off, off+int64(written), false) {
				return wire.ErrFenced
			}
			h.f.recordWrite(m, off+int64(written))
		}
		return err
	}
	if !opts.serial {
		err = h.modify(ctx, need, nil, update)
	}
	if opts.serial || errors.Is(err, errNotExclusive) {
		need.Append = 1 // demands exclusivity, but also serializes this client's writes
		err = h.modify(ctx, need, nil, update)
	}
	return err
}
