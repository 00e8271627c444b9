package main

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/filesync"
)

type syncVerb struct {
	*app
	checksum, remove, dry bool
	jobs                  int
}

func syncCommand(a *app) *cobra.Command {
	v := &syncVerb{app: a}
	cmd := &cobra.Command{
		Use:   "sync SRC DST",
		Short: "Make a directory equal to another, here or in a cluster",
		Long: `sync copies what is new or different in the directory SRC to the directory DST, which is made if need be. :/PATH is a
directory in the cluster, HOST:/PATH one in another cluster, anything else one of this machine.

Files are taken as equal when their sizes and times of modification are, or with --checksum when their contents are. Modes, times,
symbolic links, names of the same file, extended attributes and holes are kept, and owners when root runs it. After an interruption
the same command does the rest. What was copied to a cluster when sync ends survives a loss of power.`,
		Example: `  benchfs sync dataset :/dataset
  benchfs sync --delete :/results /backup/results
  benchfs sync :/home 10.0.0.9:/home`,
		Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error { return v.run(cmd.Context(), args[0], args[1]) },
	}
	f := cmd.Flags()
	f.BoolVar(&v.checksum, "checksum", false, "compare contents, not sizes and times")
	f.BoolVar(&v.remove, "delete", false, "remove from DST what SRC does not have")
	f.BoolVarP(&v.dry, "dry-run", "n", false, "print what would be done, and do nothing")
	f.IntVar(&v.jobs, "jobs", 64, "files, or parts of large files, that travel at the same time")
	a.jsonFlag(cmd)
	return cmd
}

// synced is what sync --json prints.
type synced struct {
	Files   int64   `json:"files"` // in SRC, links included, directories not
	Copied  int64   `json:"copied"`
	Linked  int64   `json:"linked"`  // further names of a file
	Deleted int64   `json:"deleted"` // a directory with all in it counts as one
	Failed  int64   `json:"failed"`  // errors told on standard error
	Bytes   int64   `json:"bytes"`   // copied
	Seconds float64 `json:"seconds"`
	DryRun  bool    `json:"dry_run,omitempty"`
}

func (v *syncVerb) run(ctx context.Context, src, dst string) error {
	if v.jobs < 1 {
		return usagef("--jobs: %d is less than 1", v.jobs)
	}
	from, err := v.place(ctx, src)
	if err != nil {
		return err
	}
	defer from.close()
	to, err := v.place(ctx, dst)
	if err != nil {
		return err
	}
	defer to.close()
	if !from.remote && !to.remote {
		return usagef("neither %s nor %s is in a cluster: begin its name with a colon, as in :/data", filesync.Quote(src), filesync.Quote(dst))
	}
	var failed atomic.Int64
	report := func(err error) {
		failed.Add(1)
		v.report(err)
	}
	one := from.remote && to.remote && from.cluster == to.cluster
	s := filesync.Syncer{
		Copier:   filesync.Copier{From: from, To: to, SameFS: one, Recursive: true, Pool: filesync.NewPool(v.jobs), Report: report},
		Checksum: v.checksum, Delete: v.remove, DryRun: v.dry, OnChange: v.tell,
	}
	start := time.Now()
	stop := v.progress(ctx, "sync", &s.Bytes, func(ctx context.Context) int64 { return filesync.Size(ctx, from, []string{from.name}) })
	err = s.Sync(ctx, from.name, to.name)
	if err == nil && !v.dry {
		err = to.Sync()
	}
	stop()
	if err != nil {
		failed.Add(1)
	}
	sum := synced{
		Files: s.Files.Load(), Copied: s.Copied.Load(), Linked: s.Linked.Load(), Deleted: s.Deleted.Load(),
		Failed: failed.Load(), Bytes: s.Bytes.Load() - s.SkippedBytes.Load(), Seconds: time.Since(start).Seconds(), DryRun: v.dry,
	}
	if e := v.tellSum(&sum); err == nil {
		err = e
	}
	return err
}

// tell prints what is done in a dry run.
func (v *syncVerb) tell(action, name string) {
	if !v.dry || v.json {
		return
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	fmt.Fprintln(v.out, action, v.printable(name))
}

func (v *syncVerb) tellSum(s *synced) error {
	if v.json {
		return printJSON(v.out, s)
	}
	would := ""
	if v.dry {
		would = ", if this were no dry run"
	}
	_, err := fmt.Fprintf(v.out, "%s, %d copied (%s), %d linked, %d deleted%s\n",
		count(int(s.Files), "file", "files"), s.Copied, human(s.Bytes), s.Linked, s.Deleted, would)
	return err
}

// place is a directory of this machine or of a cluster.
type place struct {
	filesync.FS
	name    string
	remote  bool
	cluster string // its id, "" for this machine
	close   func()
}

// place finds out where name is. As for scp, a name with a slash before its first colon is one of this machine.
func (v *syncVerb) place(ctx context.Context, name string) (*place, error) {
	servers, rest, found := strings.Cut(name, ":/")
	if !found || strings.Contains(servers, "/") {
		return &place{FS: filesync.Local{}, name: name, close: func() {}}, nil
	}
	p := &place{name: "/" + rest, remote: true, close: func() {}}
	if servers == "" {
		var err error
		if p.FS, err = v.remote(ctx); err != nil || v.cluster == nil {
			return p, err
		}
		p.cluster, err = clusterID(ctx, v.cluster)
		return p, err
	}
	c, err := v.connect(ctx, strings.Split(servers, ","))
	if err != nil {
		return nil, err
	}
	p.FS = filesync.NewRemote(ctx, c)
	p.close = func() { _ = c.Close() } // all was synced, or has failed already
	if p.cluster, err = clusterID(ctx, c); err != nil {
		p.close()
	}
	return p, err
}

func clusterID(ctx context.Context, c *client.FS) (string, error) {
	s, err := admin.New(c).Status(ctx)
	if err != nil {
		return "", fmt.Errorf("ask for the cluster's status: %w", err)
	}
	return s.ClusterID, nil
}
