package admin

import (
	"context"
	"errors"
	"io/fs"
	"path"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/cli/app"
)

const (
	// Each batch changes the cluster map twice, and any other change restarts it.
	convertBatchFiles = 1024
	convertBatchBytes = 4 << 30
	// A mount reports a close in the background, so a file that has just been written looks busy.
	busyRetryTime = 2 * time.Second
)

// replicasCmd changes the replication factor of existing files.
type replicasCmd struct {
	*app.App
	fsys     *client.FS
	replicas int
	done     atomic.Int64 // bytes

	batch, busy []namedInode // to convert next; to retry at the end
	batchBytes  int64
}

type namedInode struct {
	name string
	ino  client.Ino
}

// run converts the file at root, or all files under it, and makes the directories pass the factor on.
func (v *replicasCmd) run(ctx context.Context, root string, info fs.FileInfo) (err error) {
	defer v.StartProgress(ctx, "converting", &v.done, new(atomic.Int64))()
	if info.IsDir() {
		err = v.fsys.WalkDir(root+"/.", v.visit) // root may be a symbolic link
	} else {
		err = v.add(root, info)
	}
	if err != nil {
		return err
	}
	err = v.flush(true)
	for deadline := time.Now().Add(busyRetryTime); err == nil && len(v.busy) > 0; time.Sleep(50 * time.Millisecond) {
		v.batch = v.busy
		v.busy = nil
		err = v.flush(time.Now().Before(deadline))
	}
	return err
}

func (v *replicasCmd) visit(name string, d fs.DirEntry, err error) error {
	var info fs.FileInfo
	name = path.Clean(name)
	switch {
	case errors.Is(err, syscall.EREMOTE): // an attached tree has no replicas
		return nil
	case err != nil:
	case d.IsDir():
		var l client.Layout
		l, err = v.fsys.Layout(name)
		if err == nil && int(l.Replicas) != v.replicas {
			l.Replicas = uint8(v.replicas)
			err = v.fsys.SetLayout(name, l)
		}
	case d.Type().IsRegular():
		info, err = d.Info()
		if err == nil {
			return v.add(name, info)
		}
	}
	if errors.Is(err, context.Canceled) {
		return err
	}
	v.Report(err)
	return nil
}

func (v *replicasCmd) add(name string, info fs.FileInfo) error {
	v.batch = append(v.batch, namedInode{name, info.Sys().(*client.Attr).Ino})
	v.batchBytes += info.Size()
	if len(v.batch) < convertBatchFiles && v.batchBytes < convertBatchBytes {
		return nil
	}
	return v.flush(true)
}

// flush converts the batch. With deferBusy, it keeps the busy files for later instead of reporting them.
func (v *replicasCmd) flush(deferBusy bool) error {
	batch := v.batch
	start := v.done.Load()
	v.batch = nil
	v.batchBytes = 0
	inos := make([]client.Ino, len(batch))
	for i, f := range batch {
		inos[i] = f.ino
	}
	failures, err := v.fsys.SetReplicas(inos, v.replicas, func(bytes int64) { v.done.Store(start + bytes) })
	for i, failure := range failures {
		if deferBusy && errors.Is(failure, syscall.EBUSY) {
			v.busy = append(v.busy, batch[i])
		} else if failure != nil {
			v.Report(&fs.PathError{Op: "change the replicas of", Path: batch[i].name, Err: failure})
		}
	}
	return err
}
