package metrics

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/jobreport"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

// ReportCommand returns 'benchfs report'.
func ReportCommand(a *app.App) *cobra.Command {
	htmlFile := ""
	cmd := &cobra.Command{
		Use:   "report PROFILE...",
		Short: "Explain the I/O that mounts have recorded",
		Long: `Summarize the profiles written by 'benchfs mount --profile', one per mount, and
divide the waiting among its causes, with advice. If the cluster is still
running, also check it for slow disks.

A mount does not see what the kernel serves from its own caches, such as page
cache hits.`,
		Example: `  benchfs mount /mnt --profile /tmp/node1.profile
  python train.py /mnt
  benchfs umount /mnt
  benchfs report /tmp/*.profile --html job.html`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return printReport(cmd.Context(), a, args, htmlFile) },
	}
	cmd.Flags().StringVar(&htmlFile, "html", "", "also write a self-contained HTML page with charts to `FILE`")
	a.AddJSONFlag(cmd)
	return cmd
}

func printReport(ctx context.Context, a *app.App, files []string, htmlFile string) error {
	profiles, err := readProfiles(files)
	if err != nil {
		return err
	}
	fsys, _ := a.Dial(ctx) // the cluster may be gone; the report then says what it lacks
	r, err := jobreport.Build(ctx, fsys, jobreport.Job{Profiles: profiles})
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if err != nil {
		return err
	}
	if a.JSON {
		err = app.PrintJSON(a.Out, r)
	} else {
		err = r.WriteText(a.Out)
	}
	if err != nil || htmlFile == "" {
		return err
	}
	return r.SaveHTML(htmlFile)
}

// readProfiles returns the contents of profile files by host name or, if that is ambiguous, by file name.
func readProfiles(files []string) (map[string][]byte, error) {
	byHost := map[string][]byte{}
	byFile := map[string][]byte{}
	for _, name := range files {
		data, err := readProfile(name)
		if err != nil {
			return nil, err
		}
		p, err := ioprofile.Parse(data)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		byHost[cmp.Or(p.Host, name)] = data
		byFile[name] = data
	}
	if len(byHost) < len(byFile) {
		return byFile, nil
	}
	return byHost, nil
}

func readProfile(name string) ([]byte, error) {
	const maxBytes = 16 << 20 // more than any profile; a wildcard may have matched a data set
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxBytes))
}
