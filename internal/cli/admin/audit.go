package admin

import (
	"cmp"
	"errors"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/cli/app"
)

func auditCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "audit",
		Short: "Show who has administered the cluster",
		Long: `Print the administrative actions that the nodes have executed, oldest first:
membership changes, dump, load, fsck, scrub, revocations and changes to metrics.
Each node keeps its last 4 to 8 MiB in audit.log in its data directory. Exit
with 1 if a node does not respond, since its actions are then missing.`,
		Example: "  benchfs cluster audit\n  benchfs cluster audit --json | jq '.[] | select(.error)'",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			// Each node is asked for its own log, so there is no need to wait for a leader.
			c, err := a.Dial(cmd.Context())
			if err != nil {
				return err
			}

			// If some nodes do not respond, the others' entries are still printed, and the error sets the exit
			// status. An empty list must be [] in JSON, not null.
			entries, err := admin.New(c).ReadAudit(cmd.Context())
			if a.JSON {
				return errors.Join(err, app.PrintJSON(a.Out, append([]admin.AuditEntry{}, entries...)))
			}

			// Clients can influence the names and actions, which must not reach a terminal as escape sequences.
			t := app.Table{}
			t.Add("Time", "Node", "Credential", "Client", "Action", "Result")
			for _, e := range entries {
				t.Add(e.Time.Local().Format(time.DateTime), e.Node, a.Printable(cmp.Or(e.Name, "-")), e.Peer,
					a.Printable(e.Action), a.Printable(cmp.Or(e.Error, "ok")))
			}
			return errors.Join(err, t.Print(a.Out))
		},
	}
	a.AddJSONFlag(cmd)
	return cmd
}
