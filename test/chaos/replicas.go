package chaos

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// agreeTime is more than it takes until copies are the same that differ in what nobody was told to be there.
const agreeTime = 20 * time.Second

// layouts tells how files are laid out. Those that are made while a node is down may have a copy more than others.
type layouts map[posix.Ino]placement.Layout

func (l *load) layouts(f *client.FS) (layouts, error) {
	all := layouts{}
	for _, c := range l.files.all {
		i, err := f.Stat(c.name)
		if err != nil {
			return nil, err
		}
		if all[i.Sys().(*posix.Attr).Ino], err = f.Layout(c.name); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// sameReplicas returns the number of copies of all chunks of files when they are the same.
func sameReplicas(ctx context.Context, c *rpc.Client, server string, files layouts) (copies int, err error) {
	for patience := time.Now().Add(agreeTime); ; time.Sleep(100 * time.Millisecond) {
		if copies, err = compare(ctx, c, server, files); err == nil || time.Now().After(patience) {
			return copies, err
		}
	}
}

// compare reads every chunk of the files from each of the targets that are to have it, and compares. It returns the number of copies
// it has read.
func compare(ctx context.Context, c *rpc.Client, server string, files layouts) (copies int, err error) {
	r, err := rpc.Call(ctx, c, server, wire.ClusterMap, &wire.ClusterMapRequest{})
	if err != nil {
		return 0, err
	}
	chunks := map[chunkstore.ID]map[placement.TargetID]chunkstore.Info{}
	for _, t := range r.Map.Targets {
		if err := listTarget(ctx, c, &r.Map, t.ID, chunks); err != nil {
			return 0, err
		}
	}
	for id, at := range chunks {
		l, ok := files[id.Ino]
		if !ok {
			continue
		}
		chain, _ := r.Map.Locate(l, id.Ino, id.Index)
		if len(chain.Serving) != int(l.Replicas) {
			return copies, fmt.Errorf("chunk %v: %d of %d copies serve", id, len(chain.Serving), l.Replicas)
		}
		var first []byte
		for i, t := range chain.Serving {
			data, err := readCopy(ctx, c, &r.Map, t, i == 0, wire.Place{Target: t, Epoch: r.Map.Epoch, Chunk: id, Layout: l})
			if err != nil {
				return copies, fmt.Errorf("chunk %v of target %d: %w", id, t, err)
			}
			if i == 0 {
				first = data
			}
			if data != nil && !bytes.Equal(data, first) || at[t].Version != at[chain.Serving[0]].Version {
				return copies, fmt.Errorf("chunk %v differs: %+v at the head, %+v at target %d", id, at[chain.Serving[0]], at[t], t)
			}
			copies++
		}
	}
	return copies, nil
}

func listTarget(ctx context.Context, c *rpc.Client, m *placement.Map, t placement.TargetID, all map[chunkstore.ID]map[placement.TargetID]chunkstore.Info) error {
	for after := (chunkstore.ID{}); ; {
		r, err := rpc.Call(ctx, c, m.Addr(t), wire.ListChunks, &wire.ListChunksRequest{Target: t, After: after, Limit: 4096})
		if err != nil || len(r.Chunks) == 0 {
			return err
		}
		for _, i := range r.Chunks {
			if all[i.ID] == nil {
				all[i.ID] = map[placement.TargetID]chunkstore.Info{}
			}
			all[i.ID][t] = i
		}
		after = r.Chunks[len(r.Chunks)-1].ID
	}
}

// readCopy reads a chunk from one target. One that was not told that everybody has its copy sends readers to the chain's head until
// the next change: it returns nil, and the version has to do.
func readCopy(ctx context.Context, c *rpc.Client, m *placement.Map, t placement.TargetID, head bool, at wire.Place) ([]byte, error) {
	for patience := time.Now().Add(time.Second); ; time.Sleep(5 * time.Millisecond) {
		buf := make([]byte, at.Layout.ChunkBytes)
		_, n, err := rpc.CallBulk(ctx, c, m.Addr(t), wire.ReadChunk, &wire.ReadChunkRequest{Place: at, Len: len(buf)}, nil, buf)
		var s *wire.Status
		switch {
		case err == nil:
			return buf[:n], nil
		case !errors.As(err, &s) || s.Class != wire.Redirect && s.Class != wire.Transient:
			return nil, err
		case time.Now().After(patience) && !head && s.Class == wire.Redirect:
			return nil, nil
		case ctx.Err() != nil:
			return nil, err
		}
	}
}
