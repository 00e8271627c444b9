package attach

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Attachment is one source in one cluster. It survives a round trip through JSON.
type Attachment struct {
	Source stage.SourcePlan
	Secret wire.AttachmentSecret
	Dir    posix.Ino // set by Publish or Continue

	Writable bool // see [stage.Spec]
}

// Parse is like [stage.ParseAttachment], and requires a directory.
func Parse(arg string) (stage.Spec, error) {
	spec, err := stage.ParseAttachment(arg)
	if err == nil && spec.Path == "/" {
		err = fmt.Errorf("an attached tree needs a directory of its own, as in %s",
			filetree.Quote(spec.External+":/data"))
	}
	return spec, err
}

// Plan verifies that the source is readable. It needs no cluster.
func Plan(ctx context.Context, spec stage.Spec) (*Attachment, error) {
	source, err := stage.PlanSource(ctx, spec)
	if err == nil && source.Dir() == "/" {
		err = errors.New("a file needs a directory of its own, such as /data")
	}
	if err != nil {
		return nil, fmt.Errorf("attach %s: %w", filetree.Quote(spec.External), spec.AddHint(err))
	}
	return &Attachment{Source: source, Secret: wire.AttachmentSecret(rand.Text()), Writable: spec.Writable}, nil
}

// Publish makes the source appear, at first only to this user. It replaces an empty directory, so that no mount has
// cached anything about the new one.
func (a *Attachment) Publish(ctx context.Context, fsys *client.FS) error {
	dir := a.Source.Dir()

	// EREMOTE means that the parent is inside an attached tree. The next call fails likewise, and gets a clear
	// message.
	if err := fsys.WithContext(ctx).MkdirAll(path.Dir(dir), 0o755); err != nil && !errors.Is(err, syscall.EREMOTE) {
		return err
	}

	switch err := a.createTop(ctx, volume.Unwrap(fsys)); {
	case err == nil:
		return nil
	case errors.Is(err, errReplaced):
		return fmt.Errorf("cannot attach on %s: %w", filetree.Quote(dir), err)
	case volume.IsErrno(err, syscall.ENOTEMPTY):
		return fmt.Errorf("cannot attach on %s: it is not empty, or already attached", filetree.Quote(dir))
	case volume.IsErrno(err, syscall.EREMOTE):
		return fmt.Errorf("cannot attach on %s: it is inside an attached tree", filetree.Quote(dir))
	default:
		return &fs.PathError{Op: "attach on", Path: dir, Err: route.ToErrno(err)}
	}
}

var errReplaced = errors.New("another process has replaced the new directory; " +
	"attach below a directory in which others cannot rename your entries")

// createTop creates the attached directory, and sets a.Dir.
func (a *Attachment) createTop(ctx context.Context, v *volume.Volume) (err error) {
	mutate := func(cmd command.Command) error {
		_, err := v.Mutate(ctx, v.Cred(), cmd)
		return err
	}
	final := command.At{Dir: posix.RootIno, Path: a.Source.Dir()}
	temp := command.At{Dir: posix.RootIno, Path: path.Join(path.Dir(final.Path), ".benchfs-attach-"+rand.Text())}

	// The directory gets its attribute under a temporary name. A mount that saw it without one would cache it as an
	// ordinary empty directory. The mode is private because the fetcher reads with this user's rights on behalf of all
	// who can enter.
	created, err := v.Mutate(ctx, v.Cred(), &command.Mkdir{At: temp, Mode: 0o700})
	if err != nil {
		return err
	}

	// A user who may write to the parent can put another directory or a symlink under the temporary name, and would
	// read the ID and the key there. So the attributes are set by inode number, and never through the name.
	top := command.At{Dir: created.Attr.Ino}
	defer func() {
		// An attached directory does not count as empty, so the attribute is removed first. The errors are ignored,
		// since the failure may have come before the attribute existed, or after the rename.
		if err != nil {
			_ = mutate(&command.RemoveXattr{At: top, Name: posix.XattrAttachment})
			_ = mutate(&command.Unlink{At: temp, Dir: true})
		}
	}()

	id := a.Secret.ID()
	if a.Writable {
		id = posix.WritablePrefix + id
		text, err := json.Marshal(a.makeKey())
		if err != nil {
			return fmt.Errorf("encode the key: %w", err)
		}
		if err := mutate(&command.SetXattr{At: top, Name: posix.XattrAttachmentKey, Value: text}); err != nil {
			return err
		}
	}
	if err := mutate(&command.SetXattr{At: top, Name: posix.XattrAttachment, Value: []byte(id)}); err != nil {
		return err
	}

	// The rename refuses, atomically, a place that has files or another attachment. But it moves whatever has the
	// temporary name by now, and the user must not take another's files for the source.
	if err := mutate(&command.Rename{Old: temp, New: final}); err != nil {
		return err
	}
	found, err := v.Lookup(ctx, &wire.LookupRequest{At: final, NoFollow: true, Cred: *v.Cred()})
	if err != nil {
		return err
	}
	if found.Attr.Ino != top.Dir {
		return errReplaced
	}

	// The inode identifies the attachment from now on, even if the directory is renamed or its name is reused.
	a.Dir = top.Dir
	return nil
}

// Withdraw undoes Publish, unless the directory has been moved or replaced. It leaves a writable attachment, whose
// changes only the user may discard.
func (a *Attachment) Withdraw(fsys *client.FS) error {
	if a.Writable {
		return nil
	}
	if info, err := fsys.Lstat(a.Source.Dir()); err != nil || filetree.Attr(info).Ino != a.Dir {
		return err
	}
	return Detach(fsys, a.Source.Dir())
}

// Detach removes an attached directory, with any changes. Its fetcher notices that, and has the caches emptied.
func Detach(fsys *client.FS, dir string) error {
	info, err := fsys.Lstat(dir)
	if err != nil {
		return &fs.PathError{Op: "detach", Path: dir, Err: errors.Unwrap(err)}
	}
	if !new(filetree.Attr(info)).IsAttached() {
		return &fs.PathError{Op: "detach", Path: dir, Err: errors.New("nothing is attached there")}
	}

	// Without the attribute, nothing more is imported, so the removal needs no source and visits only what has been
	// used. The attribute is missing if an earlier removal has failed.
	if err := fsys.Removexattr(dir, posix.XattrAttachment); err != nil && !errors.Is(err, syscall.ENODATA) {
		return &fs.PathError{Op: "detach", Path: dir, Err: errors.Unwrap(err)}
	}
	return fsys.RemoveAll(dir)
}

// IsWritable reports whether dir is the top of a writable attachment, whose changes [Detach] would discard.
func IsWritable(fsys *client.FS, dir string) (bool, error) {
	info, err := fsys.Lstat(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return new(filetree.Attr(info)).IsAttachedWritable(), nil
}

// readID returns the ID of the attachment on dir.
func readID(fsys *client.FS, dir string) (_ wire.AttachmentID, writable bool, _ error) {
	value, err := fsys.Getxattr(dir, posix.XattrAttachment)
	id, writable := strings.CutPrefix(string(value), posix.WritablePrefix)
	return wire.AttachmentID(id), writable, err
}

// Salvage deals with what an earlier job on the same cluster has attached in a's place. It detaches a read-only tree,
// whose secret is gone. A writable one keeps its changes: a then takes its identity, and must not be published.
func (a *Attachment) Salvage(fsys *client.FS) (kept bool, _ error) {
	dir := a.Source.Dir()
	id, writable, err := readID(fsys, dir)
	switch {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENODATA):
		return false, nil
	case err != nil:
		return false, err
	case !writable:
		return false, Detach(fsys, dir)
	}

	recorded, err := ListRecorded(fsys)
	if err != nil {
		return false, err
	}
	for _, old := range recorded {
		if a.Writable && old.Secret.ID() == id && old.Source.Route.Source.String() == a.Source.Route.Source.String() {
			a.Secret = old.Secret
			return true, nil
		}
	}
	return false, fmt.Errorf("%s has the earlier job's changes to a writable attachment; repeat that job's --attach, "+
		"or choose another directory", filetree.Quote(dir))
}

// maxOutage is how long a fetcher outlives its cluster. An attachment should survive a restart of the nodes, but a
// cluster that is gone should not leave the process behind forever.
const maxOutage = time.Hour

// AwaitDetach returns nil once the directory has been detached. It fails if ctx ends or the cluster is gone.
func (a *Attachment) AwaitDetach(ctx context.Context, fsys *client.FS) error {
	req := wire.LookupRequest{At: command.At{Dir: a.Dir}}
	for seen := time.Now(); backoff.Sleep(ctx, pollInterval); {
		switch r, err := volume.Unwrap(fsys).Lookup(ctx, new(req)); {
		case err == nil && r.Attr.IsAttached() && r.Attr.Nlink > 0:
			seen = time.Now()
		case err == nil, volume.IsErrno(err, syscall.ESTALE):
			return nil
		case time.Since(seen) > maxOutage:
			return err
		}
	}
	return ctx.Err()
}

// listNodes returns the addresses of the nodes that clients read from.
func listNodes(v *volume.Volume) map[string]bool {
	view := v.Cluster.View()
	addrs := map[string]bool{}
	for _, t := range view.Targets {
		if t.State.Online() {
			addrs[view.Addrs[t.ID]] = true
		}
	}
	return addrs
}

// Stats are the counters of the nodes that have responded, since each has started.
type Stats wire.SourceStats

// HitRate returns the share of the bytes served that have not waited for the source. Those include readahead.
func (s Stats) HitRate() float64 { return float64(s.Hit) / float64(max(s.Hit+s.Missed, 1)) }

// String returns a line for the user.
func (s Stats) String() string {
	use := "no data read"
	if served := s.Hit + s.Missed; served > 0 {
		use = fmt.Sprintf("%s served, hit rate %.0f%%", bytesize.Format(served), 100*s.HitRate())
	}
	return fmt.Sprintf("%s, %s fetched, %s cached", use, bytesize.Format(s.Fetched), bytesize.Format(s.Cached))
}

// inspectTimeout is short because a dead node would hold up the end of a job for mere statistics.
const inspectTimeout = timing.InspectTimeout

// Inspect adds up the counters of the nodes that respond in time. With drop, the nodes also evict the source.
func (a *Attachment) Inspect(ctx context.Context, fsys *client.FS, drop bool) (sum Stats) {
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	var mu sync.Mutex
	var calls sync.WaitGroup
	v := volume.Unwrap(fsys)
	req := &wire.InspectSourceRequest{Secret: a.Secret, Drop: drop}
	for addr := range listNodes(v) {
		calls.Go(func() {
			if s, err := rpc.Call(ctx, v.Cluster.RPC, addr, wire.InspectSource, req); err == nil {
				mu.Lock()
				defer mu.Unlock()
				sum = Stats{sum.Hit + s.Hit, sum.Missed + s.Missed, sum.Fetched + s.Fetched, sum.Cached + s.Cached}
			}
		})
	}
	calls.Wait()
	return sum
}
