package publish

import (
	"bytes"
	"context"
	"errors"
	"io"

	"github.com/benchfs/benchfs/internal/job/store"
)

// pageBytes is the unit in which contents are compared. A write that is interrupted ends at a multiple of it.
const pageBytes = 4096

// maxRewrittenBytes is how much of its old contents a file may lose and still count as a log, which readers may have
// open. It allows for a header, and for a log that starts again. With more, readers would more often see a file half
// rewritten that a rename could have replaced at once. Tests lower it.
var maxRewrittenBytes int64 = 64 << 10

// delta is the difference between a file and the destination's copy of the same inode.
type delta struct {
	base      *entry
	extents   []extent // to be written over base
	rewritten int64    // the bytes of base that extents cover
	cut       int64    // the bytes of base beyond the new size
}

func (d *delta) isAppend() bool { return d.rewritten+d.cut == 0 }

// findDelta sets s.delta if the transaction replaces or removes an earlier copy of s, and that is as expected.
func (t *txn) findDelta(ctx context.Context, p *plan, s *source) error {
	name, extents := s.from, s.extents
	switch {
	case s.from == "":
		name = s.Earlier
	case s.Staged != "":
		name = s.Earlier
		extents = []extent{{Len: s.Size, Source: s.from}}
	}

	i, hasStep := t.steps[name]
	base := p.found[i]
	if !hasStep || !base.hasVersion(t.Steps[i].Old) || !base.Mode.IsRegular() || !s.Mode.IsRegular() {
		return nil
	}

	// The caller knows only which chunks have changed, so an append comes with the old bytes of the last chunk.
	narrowed, err := t.dropEqualPages(ctx, base, extents)
	switch {
	case err == nil:
		extents = narrowed
	case store.IsDenied(err), hasVanished(err):
		return nil // the file is replaced, and its step notices if someone has just changed it
	case !errors.Is(err, errDiffers):
		return err
	}

	s.delta = &delta{base: base, extents: extents, cut: max(base.Size-s.Size, 0)}
	for _, x := range extents {
		s.delta.rewritten += max(x.clip(0, base.Size).Len, 0)
	}

	// An undo can take the old contents from the new file, provided that it can read that.
	for _, k := range s.steps {
		t.Steps[k].Appends = s.delta.isAppend() && s.Mode&0o400 != 0 && (k == i || base.isSameFile(p.found[k]))
	}
	return nil
}

// dropEqualPages returns the parts of extents that change base. As soon as they rewrite more than maxRewrittenBytes, it
// returns errDiffers, so little is read of a checkpoint that has been overwritten.
func (t *txn) dropEqualPages(ctx context.Context, base *entry, extents []extent) (changed []extent, _ error) {
	add := func(x extent) {
		if last := len(changed) - 1; last >= 0 && changed[last].end() == x.Off && changed[last].Source == x.Source {
			changed[last].Len += x.Len
		} else if x.Len > 0 {
			changed = append(changed, x)
		}
	}

	var rewritten int64
	for _, x := range extents {
		err := comparePages(ctx, t.backend, base.Path, x.clip(0, base.Size), func(page extent, _, _ []byte) error {
			add(page)
			rewritten += page.Len
			if rewritten > maxRewrittenBytes {
				return errDiffers
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
		add(x.clip(base.Size, x.end()))
	}
	return changed, nil
}

var errDiffers = errors.New("the contents differ")

// comparePages calls differs for each page of x in which a file has other bytes than the source of x.
func comparePages(
	ctx context.Context, b backend, name string, x extent, differs func(page extent, have, want []byte) error,
) error {
	if x.Len <= 0 {
		return nil
	}

	file, err := b.openRange(ctx, name, x.Off, x.Len)
	if err != nil {
		return err
	}
	defer file.Close()

	source, err := b.openRange(ctx, x.Source, x.SourceOff, x.Len)
	if err != nil {
		return err
	}
	defer source.Close()

	buffer := make([]byte, 2*pageBytes)
	for x.Len > 0 && ctx.Err() == nil {
		page := x.clip(0, (x.Off/pageBytes+1)*pageBytes)
		x = x.clip(page.end(), x.end())

		have, want := buffer[:page.Len], buffer[pageBytes:][:page.Len]
		if _, err := io.ReadFull(file, have); err != nil {
			return err
		}
		if _, err := io.ReadFull(source, want); err != nil {
			return err
		}

		if bytes.Equal(have, want) {
			continue
		}
		if err := differs(page, have, want); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// hasVanished recognizes the error of reading a file that has just been removed or truncated.
func hasVanished(err error) bool {
	return store.IsMissing(err) || hasSourceChanged(err) ||
		errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
}

// readAt fills data, which must not be empty, from byte offset off of a file.
func readAt(ctx context.Context, b backend, name string, data []byte, off int64) error {
	r, err := b.openRange(ctx, name, off, int64(len(data)))
	if err != nil {
		return err
	}
	defer r.Close()

	_, err = io.ReadFull(r, data)
	return err
}
