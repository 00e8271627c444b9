package placement

import (
	"bytes"
	"cmp"
	"fmt"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// Delta turns one version of the cluster map into a later one. Its size is proportional to the number
// of nodes, targets and chains that differ. Unlike an encoded [Map], it includes each target's
// [Directory].
type Delta struct {
	Base    Epoch  // of the map that it applies to; 0 means that it replaces any map
	Epoch   Epoch  // of the result
	changes []byte // encoded once, since many nodes and clients receive the same delta
}

// changes is the content of a [Delta].
type changes struct {
	rest    Map // the new map without its lists
	nodes   []edit[Node]
	targets []edit[Target]
	pools   [MaxReplicas][]edit[Chain]
}

// edit keeps some elements of a list, drops the next ones, and inserts others in their place.
type edit[T any] struct {
	keep, drop uint32
	insert     []T
}

// Diff returns the delta from old to next.
func Diff(old, next *Map) Delta {
	d := &changes{rest: *next}
	d.rest.Nodes = nil
	d.rest.Targets = nil
	d.rest.Pools = [MaxReplicas][]Chain{}
	d.nodes = diffList(old.Nodes, next.Nodes, codeNode,
		func(i, j int) int { return cmp.Compare(old.Nodes[i].ID, next.Nodes[j].ID) })
	d.targets = diffList(old.Targets, next.Targets, codeTarget,
		func(i, j int) int { return cmp.Compare(old.Targets[i].ID, next.Targets[j].ID) })
	for p := range d.pools {
		d.pools[p] = diffList(old.Pools[p], next.Pools[p], codeChain, cmp.Compare[int])
	}
	return Delta{old.Epoch, next.Epoch, codec.Append(nil, d)}
}

// Size returns the approximate length of the encoded delta in bytes.
func (d *Delta) Size() int { return len(d.changes) }

// Apply returns the map that results from applying deltas to m in order. It fails if one of them was
// computed for another map.
func (m *Map) Apply(deltas ...Delta) (*Map, error) {
	for _, delta := range deltas {
		var d changes
		ok := delta.Base == m.Epoch || delta.Base == 0
		if err := codec.Decode(delta.changes, &d); err != nil {
			return nil, err
		}
		if delta.Base == 0 {
			m = &Map{}
		}
		next := d.rest
		next.Nodes = patchList(m.Nodes, d.nodes, &ok)
		next.Targets = patchList(m.Targets, d.targets, &ok)
		for p := range d.pools {
			next.Pools[p] = patchList(m.Pools[p], d.pools[p], &ok)
		}
		if !ok {
			return nil, fmt.Errorf("the delta from epoch %d to %d does not fit the cluster map of epoch %d",
				delta.Base, delta.Epoch, m.Epoch)
		}
		m = &next
	}
	return m, nil
}

// Code implements [codec.Message].
func (d *Delta) Code(c *codec.Coder) {
	codec.Uint(c, &d.Base)
	codec.Uint(c, &d.Epoch)
	c.Blob(&d.changes)
}

// Code implements [codec.Message].
func (d *changes) Code(c *codec.Coder) {
	d.rest.Code(c)
	codeEdits(c, &d.nodes, codeNode)
	codeEdits(c, &d.targets, codeTarget)
	for p := range d.pools {
		codeEdits(c, &d.pools[p], codeChain)
	}
}

func codeNode(c *codec.Coder, n *Node) { n.Code(c) }

func codeChain(c *codec.Coder, g *Chain) { g.Code(c) }

func codeTarget(c *codec.Coder, t *Target) {
	t.Code(c)
	t.Directory.Code(c)
}

func codeEdits[T any](c *codec.Coder, edits *[]edit[T], code func(*codec.Coder, *T)) {
	codec.Slice(c, edits, func(c *codec.Coder, e *edit[T]) {
		codec.Uint(c, &e.keep)
		codec.Uint(c, &e.drop)
		codec.Slice(c, &e.insert, code)
	})
}

// diffList merges two sorted lists. order compares the keys of old[i] and next[j]. Elements are compared
// by their encodings, so that a new field cannot be overlooked.
func diffList[T any](old, next []T, code func(*codec.Coder, *T), order func(i, j int) int) (edits []edit[T]) {
	if len(old) > 0 && len(old) == len(next) && &old[0] == &next[0] { // maps share the lists that do not differ
		return nil
	}

	// One buffer serves all comparisons, since a pool can have many thousands of chains.
	c := new(codec.Coder)
	isEqual := func(a, b *T) bool {
		*c = *codec.NewEncoder(c.Bytes()[:0])
		code(c, a)
		n := len(c.Bytes())
		code(c, b)
		return bytes.Equal(c.Bytes()[:n], c.Bytes()[n:])
	}

	// A key that only old has is dropped, one that only next has is inserted, and a changed element is both. Equal
	// elements are only counted, and those at the end not even that, since patchList keeps the rest.
	var kept uint32
	for i, j := 0, 0; i < len(old) || j < len(next); {
		drop := i < len(old)
		insert := j < len(next)
		if drop && insert {
			o := order(i, j)
			if o == 0 && isEqual(&old[i], &next[j]) {
				i++
				j++
				kept++
				continue
			}
			drop = o <= 0
			insert = o >= 0
		}

		// Adjacent differences share one edit.
		if kept > 0 || edits == nil {
			edits = append(edits, edit[T]{keep: kept})
			kept = 0
		}
		e := &edits[len(edits)-1]
		if drop {
			e.drop++
			i++
		}
		if insert {
			e.insert = append(e.insert, next[j])
			j++
		}
	}
	return edits
}

// patchList returns old with edits applied. It clears ok if they exceed the list.
func patchList[T any](old []T, edits []edit[T], ok *bool) (next []T) {
	if len(edits) == 0 {
		return old
	}
	for _, e := range edits {
		if uint64(e.keep)+uint64(e.drop) > uint64(len(old)) {
			*ok = false
			return nil
		}
		next = append(append(next, old[:e.keep]...), e.insert...)
		old = old[e.keep+e.drop:]
	}
	return append(next, old...)
}
