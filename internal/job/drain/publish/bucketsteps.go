package publish

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/s3"
)

// stampHeader tells which step has installed an object. An ETag could not: it is not known in advance.
const stampHeader = metadataPrefix + "Benchfs-Step"

func (t *txn) stamp(i int) string { return formatIndexed(t.item.id, i) }

func (b *bucket) rollBack(ctx context.Context, t *txn) error { return b.abortUploads(ctx, t) }

func (b *bucket) prepare(ctx context.Context, t *txn, p *plan) error {
	removes := slices.ContainsFunc(t.Steps, func(s step) bool { return s.Remove })
	for _, d := range t.Dirs {
		removes = removes || d.Remove
		if err := b.checkName(d.Path + "/"); err != nil && d.Listed {
			return fmt.Errorf("%q: %w", d.Path, err)
		}
	}

	// Credentials that cannot delete must fail now. After the record, no recovery could complete the commit.
	if removes {
		if err := b.checkDeletable(ctx); err != nil {
			return err
		}
	}

	return forEach(ctx, len(p.sources), func(i int) error {
		s := p.sources[i]
		err := b.prepareFile(ctx, t, s)
		if s.from != "" && hasSourceChanged(err) {
			p.addStale(s.from)
			return nil
		}
		return err
	})
}

func (b *bucket) prepareFile(ctx context.Context, t *txn, s *source) error {
	o, err := b.secureContents(ctx, t, s)
	if err != nil {
		return err
	}

	if s.old != nil {
		o.Header = map[string]string{}
		maps.Copy(o.Header, s.old.Header)
	} else {
		e := store.Entry{Mode: s.Mode, Mtime: s.Mtime}
		if len(s.steps) > 1 {
			e.LinkGroup = t.stamp(s.steps[0])
		}

		o.Header = map[string]string{}
		for key, value := range s3.EncodeAttrs(e) {
			o.Header[metadataPrefix+key] = value
		}
	}

	// The parts are copied now, and stay invisible. The step then only has to complete the upload.
	for _, i := range s.steps {
		own := *o
		own.Header = maps.Clone(o.Header)
		own.Header[stampHeader] = t.stamp(i)

		t.Steps[i].Object = &own
		if err := b.startUpload(ctx, t, &own, t.Steps[i].Path); err != nil {
			return err
		}
	}
	return nil
}

// secureContents returns an object whose sources no other step changes. An upload alone is not enough, since a
// lifecycle rule may abort it before a recovery.
func (b *bucket) secureContents(ctx context.Context, t *txn, s *source) (*object, error) {
	slot := &entry{Path: t.joinIndexed(newKind, s.steps[0]), Size: s.Size}

	// An undo takes back an append. A short range cannot be copied on the server; see chooseRange.
	isShortPrefix := s.old != nil && s.origin.Size > s.Size && s.Size < minAlignment
	if isShortPrefix && s.Size > 0 {
		s.data = make([]byte, s.Size)
		if err := readAt(ctx, b, s.from, s.data, 0); err != nil {
			return nil, err
		}
	}

	if s.origin == nil || isShortPrefix {
		slot.Size = int64(len(s.data))
		return b.planObject(slot, nil, slot.Size), b.write(ctx, slot.Path, s.data)
	}

	if isInArea(s.from) {
		return b.planObject(s.origin, nil, s.Size), nil
	}

	// A part of a small base cannot be copied; see chooseRange.
	o := b.planObject(s.origin, s.extents, s.Size)
	if o == nil || !o.Whole && s.origin.Size < minAlignment && o.Parts[0].Source == s.from {
		return nil, store.ErrChanged
	}

	// Only this very step replaces the base, so it lasts for as long as it is needed.
	if !o.Whole && len(s.steps) == 1 && t.Steps[s.steps[0]].Path == s.from {
		return o, nil
	}

	// Another step may replace or remove the base, so the contents go into the transaction first.
	slot.header = s.origin.header
	return b.planObject(slot, nil, s.Size), b.copy(ctx, t, o, slot.Path)
}

func (b *bucket) hasContents(ctx context.Context, t *txn, i int, found *entry) bool {
	parts := t.Steps[i].Object.Parts
	from := parts[0].Source
	if !isInArea(from) || slices.ContainsFunc(parts, func(x extent) bool { return x.Source != from }) {
		return false
	}

	ours, _ := b.stat(ctx, from)
	return b.areEqual(ctx, ours, found)
}

// areEqual downloads the objects if their ETags differ, which those of equal contents can.
func (b *bucket) areEqual(ctx context.Context, x, y *entry) bool {
	if x == nil || x.Size != y.Size {
		return false
	}
	if x.version == y.version {
		return true
	}

	differs := func(extent, []byte, []byte) error { return errDiffers }
	return comparePages(ctx, b, y.Path, extent{Len: x.Size, Source: x.Path}, differs) == nil
}

func (b *bucket) install(ctx context.Context, t *txn, i int, name string, found *entry) error {
	s := &t.Steps[i]
	if s.Object == nil || len(s.Object.Parts) == 0 {
		return errCorrupt
	}

	if found != nil && found.header[stampHeader] == t.stamp(i) {
		s.New = found.version
		return nil
	}
	if proceed, err := t.makeWay(ctx, i, found, func() bool { return b.hasContents(ctx, t, i, found) }); !proceed {
		return err
	}

	if found == nil && t.Exact && t.findParent(s.Path).Existed {
		if err := b.clearPrefix(ctx, t, name); err != nil {
			return err
		}
	}

	o := *s.Object
	complete := func(ctx context.Context) (err error) {
		s.New, err = b.complete(ctx, &o, name)
		return err
	}

	if o.Whole || name == s.Path {
		if err := b.changeIfUnchanged(ctx, t, name, found, complete); o.Whole || !store.IsMissing(err) {
			return err
		}
	}

	// The upload is for another name, has been aborted, or has been completed and then replaced by the owner.
	err := b.startUpload(ctx, t, &o, name)
	if hasSourceChanged(err) && slices.ContainsFunc(o.Parts, func(x extent) bool { return x.Source == s.Path }) {
		base, statErr := b.stat(ctx, s.Path)
		if statErr == nil && !base.hasVersion(o.Base) {
			return errBaseLost
		}
	}
	if err != nil {
		return err
	}

	// That has taken long, and the server may ignore conditions.
	if err := checkUnchanged(ctx, t, name, found); err != nil {
		return err
	}
	return b.changeIfUnchanged(ctx, t, name, found, complete)
}

// clearPrefix moves a directory of the owner out of the way of a new object. S3 allows both, but no file system could
// restore them, and MinIO would no longer list the directory.
func (b *bucket) clearPrefix(ctx context.Context, t *txn, name string) error {
	if b.checkName(name+"/") != nil {
		return nil
	}

	below, err := b.listBelow(ctx, name+"/", 1)
	if len(below) == 0 {
		return err
	}
	return t.moveToConflict(ctx, &entry{Entry: store.NewImpliedDir(name)}, name)
}

func (b *bucket) remove(ctx context.Context, t *txn, found *entry) error {
	if found.isDir() {
		return b.removeDir(ctx, t, found.Path)
	}
	return b.changeIfUnchanged(ctx, t, found.Path, found, func(ctx context.Context) error {
		return b.delete(ctx, found.Path)
	})
}

func (b *bucket) removeDir(ctx context.Context, t *txn, name string) error {
	// Two keys are enough to tell whether the marker is alone. An object that arrives later survives its deletion.
	marker := name + "/"
	below, err := b.listBelow(ctx, marker, 2)
	if err != nil {
		return err
	}
	if len(below) > 1 || len(below) == 1 && below[0].Path != marker {
		return errNotEmpty
	}

	// SeaweedFS takes the deletion of NAME/ for that of the object NAME. Such an object may be the user's, or the one
	// that an earlier attempt at this commit has put in the directory's place.
	if len(below) == 0 {
		if file, err := b.stat(ctx, name); file != nil || err != nil {
			return err
		}
	}

	// The marker is deleted even if none is listed. SeaweedFS has real directories, and refuses an object of the same
	// name until then.
	if err := t.checkHeld(ctx); err != nil {
		return err
	}
	defer t.requests.add(name)
	return ignoreMissing(b.delete(ctx, marker))
}

func (b *bucket) move(ctx context.Context, t *txn, found *entry, to string) error {
	if !found.isDir() {
		return b.moveObject(ctx, t, found.Path, to)
	}

	below, err := b.listBelow(ctx, found.Path+"/", 0)
	if err != nil {
		return err
	}

	rename := func(name string) string { return to + strings.TrimPrefix(name, found.Path) }
	var files []string
	dirs := map[string]bool{found.Path: true}
	for _, e := range below {
		if b.checkName(rename(e.Path)) != nil {
			continue // it stays
		}
		if !strings.HasSuffix(e.Path, "/") || e.Size > 0 {
			files = append(files, e.Path)
		}
		for dir := path.Dir(e.Path); strings.HasPrefix(dir, found.Path+"/"); dir = path.Dir(dir) {
			dirs[dir] = true
		}
	}

	// This is not atomic. A recovery derives the same conflict name, and moves the rest there.
	err = forEach(ctx, len(files), func(i int) error { return b.moveObject(ctx, t, files[i], rename(files[i])) })
	if err != nil {
		return err
	}

	// A server with real directories removes only an empty one, so children come before their parents.
	for _, dir := range slices.Backward(slices.Sorted(maps.Keys(dirs))) {
		if err := b.moveMarker(ctx, t, dir, rename(dir)); err != nil {
			return err
		}
	}
	return nil
}

// moveMarker removes a directory whose files have been moved, and stores its marker, if it has one, under the new name.
// Not every server can copy a marker.
func (b *bucket) moveMarker(ctx context.Context, t *txn, from, to string) error {
	marker, err := b.store.StatDir(ctx, from)
	if err == nil && b.checkName(to+"/") == nil {
		if err := t.checkHeld(ctx); err != nil {
			return err
		}
		marker.Path = to
		_, err = b.store.Put(ctx, marker, nil)
	}
	if ignoreMissing(err) != nil {
		return err
	}

	if err := b.removeDir(ctx, t, from); !errors.Is(err, errNotEmpty) {
		return err
	}
	return nil
}

func (b *bucket) moveObject(ctx context.Context, t *txn, from, to string) error {
	found, err := b.stat(ctx, from)
	if found == nil {
		return err
	}
	existing, err := b.stat(ctx, to)
	if err != nil {
		return err
	}

	if err := t.checkHeld(ctx); err != nil {
		return err
	}

	// An equal object is from an attempt that was interrupted before it deleted the original.
	if existing == nil {
		err = b.copy(ctx, t, b.planObject(found, nil, found.Size), to)
	} else if !b.areEqual(ctx, existing, found) {
		return errRaced
	}
	if hasSourceChanged(err) {
		return errors.Join(errRaced, err)
	}
	if err != nil {
		return err
	}

	// The original goes only after its copy exists, and only if the owner has not replaced it during the copy.
	if err := checkUnchanged(ctx, t, from, found); err != nil {
		return err
	}
	return b.remove(ctx, t, found)
}

// finishDir writes a marker, which has the attributes of a directory and tells listings that its entries have some too.
// A plain stage-out leaves the attributes of an existing directory alone.
func (b *bucket) finishDir(ctx context.Context, t *txn, d *dirStep, name string) error {
	setsAttrs := d.Listed && (t.Exact || !d.Existed)
	isMerged := !t.Exact && d.Create && d.Changes
	if !setsAttrs && !isMerged {
		return nil
	}

	if refused, err := b.refusesMarkers(ctx, t); refused || err != nil {
		return err
	}
	err := t.checkHeld(ctx)
	if err != nil {
		return err
	}

	defer t.requests.add(name)
	if setsAttrs {
		_, err = b.store.Put(ctx, store.Entry{Path: name, Mode: d.New.Mode, Mtime: d.New.Mtime}, nil)
	} else {
		err = b.store.MarkDir(ctx, name, time.Unix(0, parseTime(t.item.id)))
	}

	// The marker may be another user's. The files are complete without it, and no recovery could do better.
	if isMerged {
		return ignoreDenied(err)
	}
	return err
}
