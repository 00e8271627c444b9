package replication

import (
	"context"
	"errors"

	"github.com/benchfs/benchfs/chunkstore"
)

// ForgottenError refuses a client's change that may have been carried out so long ago that the chunk does not remember it.
type ForgottenError struct {
	Newer uint64 // changes with greater numbers are known to be new
}

func (*ForgottenError) Error() string { return "the change may have been carried out long ago" }

// begin notes that a client's change is under way. It returns false when it is already: of two that arrive together, the second
// is to find out what became of the first.
func (t *Target) begin(by chunkstore.Ticket) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, ok := t.asked[by]; ok {
		return false
	}
	t.asked[by] = struct{}{}
	return true
}

func (t *Target) end(by chunkstore.Ticket) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.asked, by)
}

// recall returns the chunk's version, and whether it has the change already.
func (t *Target) recall(ctx context.Context, id chunkstore.ID, by chunkstore.Ticket) (version uint64, done bool, err error) {
	info, err := t.cfg.Store.Stat(ctx, id)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return 0, false, err
	}
	switch info.Past.Find(by) {
	case chunkstore.Applied:
		return 0, true, nil
	case chunkstore.Forgotten:
		return 0, false, &ForgottenError{Newer: max(info.Past.Floor, by.Number)}
	}
	return info.Version, false, nil
}
