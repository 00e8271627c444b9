package fusefs

import (
	"hash/maphash"
	"maps"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

const (
	familiarDirs  = 256     // remembered
	familiarNames = 1 << 20 // in one directory
	familiarAll   = 1 << 22 // in all of them, some 20 bytes each
	familiarMade  = 64      // files made while the leader is asked about their directory
	claimAfter    = 16      // files made in the usual way since the last time
)

// familiar are the directories in which programs make files. Before each file the kernel asks for the directory's attributes, which have
// changed with the last one, and whether the name is free. As long as there is a lease on the directory, this mount's own changes are the
// only ones, and so it knows.
type familiar struct {
	mu    sync.Mutex
	dirs  map[posix.Ino]*directory
	names int    // in all of them
	other uint64 // changes of directories that are not there
}

type directory struct {
	busy  int           // files being made
	until time.Time     // end of the lease
	given time.Duration // its length
	lease volume.Lease

	attr    posix.Attr   // as told by the leader, and with what was made since
	told    uint64       // version as told by the leader; 0 = attr is not known
	changes uint64       // of which it is not known what they did to attr
	made    []posix.Attr // the last of all that were made
	count   int          // all that were made

	names map[uint64]struct{} // hashes of all that there may be, if whole
	whole bool
	vast  bool   // too large to know all names
	claim uint64 // under which names has all; 0 = none
	asks  bool   // for a claim
	run   int    // files made since it did
	vain  int    // lookups of names that did not exist, since it was listed
}

// question is what was known of a directory when the leader was asked.
type question struct {
	changes uint64
	count   int
}

// add returns what is known of a directory in which something is about to be made, or nil when there are too many.
func (f *familiar) add(ino posix.Ino) *directory {
	d := f.dirs[ino]
	if d != nil {
		return d
	}
	if len(f.dirs) >= familiarDirs {
		now := time.Now()
		maps.DeleteFunc(f.dirs, func(_ posix.Ino, d *directory) bool {
			if d.busy > 0 || now.Before(d.until) {
				return false
			}
			f.other += d.changes + 1 // it may come back while someone asks about it
			f.names -= len(d.names)
			return true
		})
		if len(f.dirs) >= familiarDirs {
			return nil
		}
	}
	if f.dirs == nil {
		f.dirs = map[posix.Ino]*directory{}
	}
	d = &directory{names: map[uint64]struct{}{}}
	f.dirs[ino] = d
	return d
}

// making is called before a name is made in a directory, and the function it returns afterwards: with the inode that got the name, or nil
// when it is not certain that there is one.
func (f *familiar) making(ino posix.Ino, name string) func(*posix.Attr) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.add(ino)
	if d == nil {
		f.other++
		return func(*posix.Attr) { f.changed(ino) }
	}
	d.busy++
	f.know(d, name)
	return func(n *posix.Attr) {
		f.mu.Lock()
		defer f.mu.Unlock()
		d.busy--
		if n == nil {
			d.change()
			return
		}
		d.count++
		d.run++
		if d.made = append(d.made, *n); len(d.made) > familiarMade {
			d.made = d.made[1:]
		}
		d.gain(n)
	}
}

func (f *familiar) know(d *directory, name string) {
	f.names -= len(d.names)
	if len(d.names) >= familiarNames || f.names+len(d.names) >= familiarAll {
		d.names, d.whole, d.vast, d.claim = nil, false, true, 0
	}
	if !d.vast {
		d.names[maphash.String(familiarSeed, name)] = struct{}{}
	}
	f.names += len(d.names)
}

var familiarSeed = maphash.MakeSeed()

func (d *directory) change() {
	d.changes++
	d.told = 0
}

// gain adds what the making of n has changed in its directory, unless the leader has told it.
func (d *directory) gain(n *posix.Attr) {
	if d.told == 0 || n.Version <= d.told {
		return
	}
	d.attr.Size++
	if n.Mode.IsDir() {
		d.attr.Nlink++
	}
	if n.Version > d.attr.Version {
		d.attr.Mtime, d.attr.Ctime, d.attr.Version = n.Ctime, n.Ctime, n.Version
	}
}

// changing is making for another change of an inode, which may be a directory.
func (f *familiar) changing(ino posix.Ino) func(*posix.Attr) {
	f.changed(ino)
	return func(*posix.Attr) { f.changed(ino) }
}

// moving is changing for inodes of which only the names are known, one of which may get a new name in a directory.
func (f *familiar) moving(to posix.Ino, name string) func(*posix.Attr) {
	f.moved(to, name)
	return func(*posix.Attr) { f.moved(to, name) }
}

func (f *familiar) changed(ino posix.Ino) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.dirs[ino]; d != nil {
		d.change()
		return
	}
	f.other++
}

func (f *familiar) moved(to posix.Ino, name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.other++
	for ino, d := range f.dirs {
		if d.change(); ino == to {
			f.know(d, name)
		}
	}
}

// recalled notes that another client has changed a directory, and a name in it.
func (f *familiar) recalled(ino posix.Ino, name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.dirs[ino]; d != nil {
		d.change()
		f.know(d, name)
	}
}

// left returns for how long what is known can be used, or 0 when it is time to ask again.
func (d *directory) left() time.Duration {
	if left := time.Until(d.until); left > d.given/4 {
		return left
	}
	return 0
}

// attrOf returns a directory's attributes and for how long they are good, or 0.
func (f *familiar) attrOf(ino posix.Ino) (posix.Attr, time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.dirs[ino]
	if d == nil || d.told == 0 {
		return posix.Attr{}, 0
	}
	return d.attr, d.left()
}

// lacks reports whether it is certain that a directory has no such name. claim is the number of this mount's claim on it, or 0.
func (f *familiar) lacks(ino posix.Ino, name string, claim uint64) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.dirs[ino]
	if d == nil || len(name) > posix.NameMax || (claim == 0 || d.claim != claim) && (!d.whole || d.left() == 0) {
		return false
	}
	_, ok := d.names[maphash.String(familiarSeed, name)] // of two with the same hash, the cluster is asked about one
	return !ok
}

// claims reports whether so many files were made in a directory that it should be claimed now. claimed must follow.
func (f *familiar) claims(ino posix.Ino) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.dirs[ino]
	if d == nil || d.asks || d.vast || d.run < claimAfter {
		return false
	}
	d.asks, d.run = true, 0
	return true
}

func (f *familiar) claimed(ino posix.Ino) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.dirs[ino]; d != nil {
		d.asks = false
	}
}

// inVain notes that a name was looked up that does not exist, and reports whether it is time to list the directory: after two of them, and
// as long as that does not help, after twice as many each time.
func (f *familiar) inVain(ino posix.Ino) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.dirs[ino]
	if d == nil || d.whole || d.vast {
		return false
	}
	d.vain++
	return d.vain > 1 && d.vain&(d.vain-1) == 0
}

// ask is called before the leader is asked for a directory's attributes.
func (f *familiar) ask(ino posix.Ino) question {
	f.mu.Lock()
	defer f.mu.Unlock()
	if d := f.dirs[ino]; d != nil {
		return question{f.other + d.changes, d.count}
	}
	return question{changes: f.other}
}

// hear takes note of the answer, when the directory is a familiar one.
func (f *familiar) hear(q question, a *posix.Attr, l *volume.Lease) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.dirs[a.Ino]
	if d == nil || !d.renew(l, l.Attr()) || q.changes != f.other+d.changes || d.count-q.count > len(d.made) {
		return // it is not certain what the answer has seen
	}
	d.attr, d.told = *a, a.Version
	for i := range d.made {
		d.gain(&d.made[i])
	}
}

// renew extends the lease. When the last one had ended, or was another leader's or session's, others may have changed the directory
// without a recall.
func (d *directory) renew(l *volume.Lease, left time.Duration) bool {
	if left == 0 {
		return false
	}
	now := time.Now()
	if now.After(d.until) || l.Session != d.lease.Session || l.Term != d.lease.Term {
		d.told, d.whole = 0, false
	}
	d.until, d.given, d.lease = now.Add(left), left, *l
	return true
}

// listed takes note of a whole directory, which this mount has had for itself if there was a claim.
func (f *familiar) listed(ino posix.Ino, names []posix.Dirent, l *volume.Lease, claim uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	d := f.dirs[ino]
	if d == nil {
		return
	}
	leased := d.renew(l, l.Name())
	if !leased && claim == 0 {
		return
	}
	for i := range names {
		f.know(d, names[i].Name)
	}
	d.whole, d.vain = leased && !d.vast, 0
	if !d.vast {
		d.claim = claim
	}
}
