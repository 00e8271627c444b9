package node

import (
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/telemetry/nginx"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/internal/telemetry/zoneshttp"
	"github.com/benchfs/benchfs/internal/version"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
)

const (
	zonesMost  = 1000 // in a group
	zonesEvery = time.Minute
)

// zoneFiles returns the sets of zones by the files that keep them.
func (n *Node) zoneFiles() map[string]*zones.Set {
	all := map[string]*zones.Set{filepath.Join(n.dir, "zones"): n.zones}
	if n.nginx != nil {
		all[filepath.Join(n.dir, "zones.nginx")] = n.nginx.Set
	}
	return all
}

// openZones goes on counting where the node stopped. What cannot be read is begun anew: it is not worth a node's start.
func (n *Node) openZones(context.Context, *config.Config) error {
	for file, set := range n.zoneFiles() {
		if err := set.Load(n.host.FS, file); err != nil {
			n.log.Warn("statistics begin anew", zap.Error(err))
		}
	}
	n.zones.AddCache("chunks", zones.Cache{
		Size: func() (most, used int64) {
			for _, d := range n.dirs {
				if d.cache != nil {
					used += d.cache.Bytes()
				}
			}
			return int64(n.cfg.Load().Cache.ChunkCacheMB) << 20, used
		},
		Numbers: func() (all zones.CacheNumbers) {
			for _, d := range n.dirs {
				if d.cache != nil {
					one := d.cache.Numbers()
					all.Add(&one)
				}
			}
			return all
		},
	})
	n.zones.AddCache("metadata", zones.Cache{
		Size: func() (most, used int64) {
			return int64(n.cfg.Load().Cache.MetadataCacheEntries), int64(n.meta.CacheLen())
		},
		Numbers: n.meta.CacheNumbers,
	})
	n.registry.MustRegister(n.zones.Collector(n.peer))
	return nil
}

// keepZones saves the statistics each minute, and when ctx has ended.
func (n *Node) keepZones(ctx context.Context) error {
	tick := time.NewTicker(zonesEvery)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
		}
		for file, set := range n.zoneFiles() {
			if err := set.Save(n.host.FS, file); err != nil {
				n.log.Warn("statistics not saved", zap.Error(err))
			}
		}
		if ctx.Err() != nil {
			return nil
		}
	}
}

// forgetMounts ceases to count mounts whose sessions have ended, or who have another leader to tell, until ctx ends.
func (n *Node) forgetMounts(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(time.Second):
		}
		for session, z := range n.mounts.Range {
			lives, _ := look(ctx, n, func(s *state.State) bool { return s.HasSession(session.(uint64)) }) // which never fails
			if !lives || n.mustLead() != nil {
				n.mounts.Delete(session)
				z.(*zones.Zone).Leave()
			}
		}
	}
}

// peer describes the node with an address, as the cluster sees it.
func (n *Node) peer(addr string) zones.Peer {
	m := n.meta.Map()
	silence := time.Duration(n.cfg.Load().Cluster.DownAfter)
	p := zones.Peer{MaxFails: int(silence / heartbeatEvery), FailTimeout: silence.Seconds()}
	for _, node := range m.Nodes {
		if node.Addr != addr && node.HTTPAddr != addr {
			continue
		}
		p.Node = string(node.ID)
		p.Backup = slices.ContainsFunc(n.meta.Members(), func(v metadata.Member) bool { return v.Node.ID == node.ID && !v.Voter })
		targets, leaving := 0, 0
		for _, t := range m.Targets {
			if t.Node != node.ID {
				continue
			}
			targets++
			p.Weight += int(max(t.Weight, 1))
			p.Up = p.Up || t.State.Answers()
			if t.State == placement.Draining {
				leaving++
			}
		}
		p.Up, p.Down = p.Up || targets == 0, targets > 0 && leaving == targets
	}
	return p
}

// status answers questions about the zones.
func (n *Node) status() http.Handler {
	api := zoneshttp.API{Set: n.zones, Host: string(n.self.ID), Version: version.String(), Describe: n.peer}
	return api.Handler()
}

// openNginx takes the address for nginx' logs, if there is to be one.
func (n *Node) openNginx(ctx context.Context, cfg *config.Config) (err error) {
	if cfg.Metrics.NginxAddr == "" {
		return nil
	}
	if n.nginx, err = nginx.Listen(ctx, cfg.Metrics.NginxAddr, zonesMost); err != nil {
		return fmt.Errorf("listen on metrics.nginx.syslog_addr: %w", err)
	}
	n.closers = append(n.closers, n.nginx.Close)
	n.registry.MustRegister(n.nginx)
	return nil
}

// tellNginx answers with the zones of nginx.
func (n *Node) tellNginx(w http.ResponseWriter, _ *http.Request) {
	if n.nginx == nil {
		http.Error(w, "this node takes no logs of nginx: set syslog_addr in [metrics.nginx]", http.StatusNotFound)
		return
	}
	reply(w, n.nginx.Set.Status("nginx", version.String(), nil))
}
