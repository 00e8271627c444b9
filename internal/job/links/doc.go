// Package links decides what the symbolic links of a tree become when the tree is staged to another file system.
//
// A link that is copied as it is would dangle, or mean something else, if its target is absolute or outside the tree.
// So a link into the tree becomes a relative one, and a link out of it is replaced by a copy of its target. Only where
// neither is possible does it stay a link to the outside.
//
// The decision depends on nothing but the source, so all workers agree on it without talking to each other, and so does
// a resumed transfer. The copy is finite, because a link to one of its own ancestors is never followed.
//
// A [Resolver] makes the decision for one link. A [View] applies it to a whole file system, so that the code that
// copies need not know about it.
package links
