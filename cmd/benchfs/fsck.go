package main

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
)

func fsckCommand(a *app) *cobra.Command {
	repair := false
	cmd := &cobra.Command{
		Use:   "fsck",
		Short: "Compare names, files and chunks",
		Long: `fsck compares the namespace with itself, and every file with the chunks that the nodes have of it, while everyone goes on
working. It reads no contents: 'benchfs scrub' does. With --repair it mends what can be mended: what has lost its name gets one in
/lost+found, and chunks of no file are removed. It exits with 3 when damage remains.`,
		Example: `  benchfs fsck
  benchfs fsck --repair`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.fsck(cmd.Context(), repair) },
	}
	cmd.Flags().BoolVar(&repair, "repair", false, "mend what can be mended")
	a.jsonFlag(cmd)
	return cmd
}

// checked is what fsck --json prints.
type checked struct {
	Inodes int64   `json:"inodes"`
	Chunks int64   `json:"chunks"` // each copy by itself
	Faults []fault `json:"faults"`
	More   int64   `json:"more"` // faults beyond those, which were left alone
}

type fault struct {
	Kind     string `json:"kind"`
	Ino      uint64 `json:"ino"`
	Path     string `json:"path,omitempty"`
	Text     string `json:"text"`
	Repaired bool   `json:"repaired"`

	PathBytes []byte `json:"path_base64,omitempty"`
}

// check has the cluster compare everything, and returns what it has found.
func (a *app) check(ctx context.Context, repair bool) (*admin.FsckStatus, error) {
	c, err := a.led(ctx)
	if err != nil {
		return nil, err
	}
	var r *admin.FsckStatus
	run := admin.NewRunID()
	err = a.watch(ctx, func() (string, bool, error) {
		if r, err = admin.New(c).Fsck(ctx, run, repair); err != nil {
			return "", false, err
		}
		return fmt.Sprintf("%d of %d inodes checked", r.Done, r.Inodes), !r.Running, nil
	})
	if err == nil && r.Error != "" {
		err = fmt.Errorf("not everything was checked: %s", r.Error)
	}
	return r, err
}

func (a *app) fsck(ctx context.Context, repair bool) error {
	r, err := a.check(ctx, repair)
	if err != nil {
		return err
	}
	sum := checked{Inodes: r.Inodes, Chunks: r.Chunks, More: r.More, Faults: []fault{}}
	left := r.More
	for _, f := range r.Faults {
		sum.Faults = append(sum.Faults, fault{f.Kind, uint64(f.Ino), f.Path, f.Text, f.Repaired, rawBytes(f.Path)})
		if !f.Repaired {
			left++
		}
	}
	if left > 0 {
		a.code = exitDamaged
	}
	if a.json {
		return printJSON(a.out, sum)
	}
	return a.tellChecked(&sum, left, repair)
}

func (a *app) tellChecked(s *checked, left int64, repair bool) error {
	for _, f := range s.Faults {
		repaired := ""
		if f.Repaired {
			repaired = " (repaired)"
		}
		if _, err := fmt.Fprintf(a.out, "%s: %s: %s%s\n", f.Kind, a.pathOrInode(f.Path, f.Ino), f.Text, repaired); err != nil {
			return err
		}
	}
	_, err := fmt.Fprintf(a.out, "%d inodes and %d chunks checked, %d faults, %d left\n", s.Inodes, s.Chunks, int64(len(s.Faults))+s.More, left)
	if left > 0 && !repair {
		fmt.Fprintln(a.errs, "'benchfs fsck --repair' mends what can be mended.")
	}
	return err
}

func (a *app) pathOrInode(path string, ino uint64) string {
	return cmp.Or(a.printable(path), fmt.Sprintf("inode %d", ino))
}
