package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/version"
)

// Target is what was measured.
type Target struct {
	Kind       string       `json:"kind"` // "cluster", or the kind of the file system that holds Dir
	Dir        string       `json:"dir,omitempty"`
	Source     string       `json:"source,omitempty"` // of the file system that holds Dir
	Cluster    string       `json:"cluster,omitempty"`
	Class      string       `json:"class,omitempty"` // what the cluster promises: replicated or ephemeral
	Transport  string       `json:"transport,omitempty"`
	ChunkBytes uint32       `json:"chunk_bytes,omitempty"`
	Replicas   uint8        `json:"replicas,omitempty"`
	Durability string       `json:"durability"`
	Cold       string       `json:"cold"` // how caches were dropped
	Nodes      []TargetNode `json:"nodes,omitempty"`
	Health     string       `json:"health,omitempty"`
}

// TargetNode is a node of the cluster that was measured.
type TargetNode struct {
	ID           string `json:"id"`
	State        string `json:"state"` // up, down
	Role         string `json:"role"`
	admin.Daemon        // unless it is down
}

// watch is the benchmark's own look at what it measures.
type watch struct {
	place   Place
	files   files
	cluster *client.FS // nil when there is none
	leader  string     // node that leads the metadata
	root    string     // the place's path in the cluster
	machine bool       // the kernel's caches may be dropped
	Target
}

func openWatch(ctx context.Context, p Place, onlyFiles bool) (_ *watch, err error) {
	w := &watch{place: p, machine: os.Geteuid() == 0 && !onlyFiles}
	defer func() {
		if err != nil {
			err = errors.Join(err, w.close())
		}
	}()
	if servers, ok := p.Cluster(); ok {
		c, err := client.Dial(ctx, client.Config{Servers: servers})
		if err != nil {
			return nil, err
		}
		w.cluster = c
		if err := w.describeCluster(ctx); err != nil {
			return nil, err
		}
	}
	w.Kind = "cluster"
	if p.Dir != "" {
		m, err := mountOf(p.Dir)
		if err != nil {
			return nil, err
		}
		w.Kind, w.Source, w.Dir, w.root = m.kind, m.source, p.Dir, m.within
	}
	w.Cold = w.howCold()
	w.files, err = p.open(ctx)
	return w, err
}

func (w *watch) close() (err error) {
	if w.files != nil {
		err = w.files.Close()
	}
	if w.cluster != nil {
		err = errors.Join(err, w.cluster.Close())
	}
	return err
}

func (w *watch) howCold() string {
	var how []string
	if w.cluster != nil {
		how = append(how, "chunk caches of all nodes dropped")
	}
	if w.place.Dir != "" && w.machine {
		how = append(how, "kernel's caches dropped")
	} else if w.place.Dir != "" {
		how = append(how, "kernel's cache of the files dropped")
	}
	return strings.Join(how, ", ")
}

// drop makes what lies below dir cold.
func (w *watch) drop(ctx context.Context, dir string) error {
	if w.place.Dir != "" {
		if err := directory(w.place.Dir).forget(dir, w.machine); err != nil {
			return fmt.Errorf("drop the kernel's caches: %w", err)
		}
	}
	for _, n := range w.up() {
		if err := admin.New(w.cluster).DropCaches(ctx, n.ID); err != nil {
			return err
		}
	}
	return nil
}

// up returns the nodes that were up when the run began.
func (t *Target) up() []TargetNode {
	return slices.DeleteFunc(slices.Clone(t.Nodes), func(n TargetNode) bool { return n.State != "up" })
}

// local counts the nodes from whose disks this machine reads by the short cut.
func (t *Target) local() int {
	return len(slices.DeleteFunc(t.up(), func(n TargetNode) bool { return !n.Local }))
}

// each returns what the nodes that are up have, without repetitions.
func (t *Target) each(of func(TargetNode) string) string {
	var all []string
	for _, n := range t.up() {
		all = append(all, of(n))
	}
	slices.Sort(all)
	return strings.Join(slices.Compact(all), ", ")
}

func (w *watch) describeCluster(ctx context.Context) error {
	s, err := admin.New(w.cluster).Status(ctx)
	if err != nil {
		return fmt.Errorf("ask for the cluster's status: %w", err)
	}
	w.Cluster, w.Class, w.leader = s.ClusterID, s.Durability, s.Leader
	for _, n := range s.Nodes {
		node := TargetNode{ID: n.ID, State: n.State, Role: n.Role}
		if n.State == "up" {
			if node.Daemon, err = admin.New(w.cluster).Probe(ctx, node.ID); err != nil {
				return err
			}
		}
		w.Nodes = append(w.Nodes, node)
	}
	w.Transport = w.each(func(n TargetNode) string { return n.Transport })
	w.Health = fmt.Sprintf("%d of %d nodes up", len(w.up()), len(w.Nodes))
	if c := s.Groups; c.Moving+c.Degraded+c.Unavailable > 0 {
		w.Health += fmt.Sprintf("; placement groups: %d moving, %d short of copies, %d lost", c.Moving, c.Degraded, c.Unavailable)
	}
	return nil
}

// steady returns an error when a node fell over since the run began: then no figure is worth anything.
func (w *watch) steady(ctx context.Context) error {
	for _, n := range w.up() {
		now, err := admin.New(w.cluster).Probe(ctx, n.ID)
		if err != nil {
			return err
		}
		if now.Boot != n.Boot {
			return fmt.Errorf("node %s was started anew during the run", n.ID)
		}
	}
	return nil
}

// guard returns when a node falls over, or ctx ends.
func (w *watch) guard(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(time.Second):
		}
		if err := w.steady(ctx); err != nil {
			return err
		}
	}
}

// layout notes how the cluster cuts and copies a file.
func (w *watch) layout(name string) error {
	if w.cluster == nil {
		return nil
	}
	l, err := w.cluster.Layout(path.Join(w.root, name))
	w.ChunkBytes, w.Replicas = l.ChunkBytes, l.Replicas
	if w.place.Dir != "" {
		return nil // a mount may show any part of the cluster, with other rights: the report goes without
	}
	return err
}

func thisMachine() Machine {
	m := Machine{Processors: runtime.GOMAXPROCS(0), Version: version.String()}
	m.Host, _ = os.Hostname()
	var u unix.Utsname
	if unix.Uname(&u) == nil {
		m.Kernel = unix.ByteSliceToString(u.Release[:])
	}
	if text, err := os.ReadFile("/proc/loadavg"); err == nil {
		load, _, _ := strings.Cut(string(text), " ")
		m.Load, _ = strconv.ParseFloat(load, 64)
	}
	return m
}
