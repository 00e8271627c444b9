package job

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"
	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/doctor"
)

type doctorCmd struct {
	*app.App
	checks  []string
	scratch []string
	strict  bool
}

// DoctorCommand returns 'benchfs doctor'.
func DoctorCommand(a *app.App) *cobra.Command {
	v := &doctorCmd{App: a}
	cmd := &cobra.Command{
		Use:   "doctor [CONFIG.toml]",
		Short: "Check this host and its cluster, and suggest fixes",
		Long: `Check whether this host can run a node and a mount: the configuration, FUSE,
resource limits, disks, ports and RDMA. If a cluster responds, also check its
nodes, their ports and settings, and their clocks.

The configuration is found as by benchfsd. Run the command as the user, and in
the job or container, that will run the node or the mount.

Exit status: 0 no check failed, 1 a check failed or, with --strict, warned.`,
		Example: `  benchfs doctor
  benchfs doctor /etc/benchfs/benchfs.toml
  benchfs doctor --check fuse,cluster,clocks --server 10.0.0.1   # on a client
  srun benchfs doctor --json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			// There is at most one argument. Without it, the empty name selects the file that benchfsd would read.
			return v.run(cmd.Context(), strings.Join(args, ""))
		},
	}
	cmd.Flags().StringSliceVar(&v.checks, "check", doctor.Checks, "run only these `CHECKS`")
	cmd.Flags().BoolVar(&v.strict, "strict", false, "treat warnings as failures")
	cmd.Flags().Var((*dirsFlag)(&v.scratch), "scratch", "check a job's `DIR` instead of the node's disks; repeatable")
	a.AddJSONFlag(cmd)
	return cmd
}

func (v *doctorCmd) run(ctx context.Context, file string) error {
	// An empty or misspelled selection would check nothing, and a script would take the exit status for a healthy
	// host.
	if len(v.checks) == 0 {
		return app.Usagef("--check is empty")
	}
	for _, name := range v.checks {
		if !slices.Contains(doctor.Checks, name) {
			return app.Usagef("--check: %q is not one of %s", name, strings.Join(doctor.Checks, ", "))
		}
	}

	// Text is printed as it is found, since a check may wait for a timeout. JSON must be one array, which is
	// printed at the end, and is not null even if it is empty.
	findings := []doctor.Finding{}
	counts := map[doctor.Status]int{}
	selected := func(check string) bool { return slices.Contains(v.checks, check) }
	daemon, _ := findDaemon() // a client need not have it
	options := doctor.Options{ConfigFile: file, Servers: v.Servers, Timeout: v.ClusterTimeout, Daemon: daemon}
	options.Scratch = v.scratch
	err := doctor.Run(ctx, options, selected, func(f doctor.Finding) {
		findings = append(findings, f)
		counts[f.Status]++
		if v.JSON {
			return
		}
		fmt.Fprintf(v.Out, "%-7s  %-7s  %s\n", f.Status, f.Check, f.Message)
		if f.Advice != "" {
			fmt.Fprintf(v.Out, "%18s%s\n", "", f.Advice)
		}
	})
	if err != nil {
		return err
	}
	if v.JSON {
		v.Report(app.PrintJSON(v.Out, findings))
	}

	// The failure comes after the output, so that a script gets both the findings and the exit status.
	if failed, warned := counts[doctor.Failed], counts[doctor.Warning]; failed > 0 || v.strict && warned > 0 {
		return errors.New(english.Plural(failed, "failure", "") + ", " + english.Plural(warned, "warning", ""))
	}
	return nil
}
