package main

import (
	"cmp"
	"errors"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
)

func auditCommand(a *app) *cobra.Command {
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
			c, err := a.dial(cmd.Context())
			if err != nil {
				return err
			}
			entries, err := admin.New(c).ReadAudit(cmd.Context())
			if a.json {
				return errors.Join(err, printJSON(a.out, append([]admin.AuditEntry{}, entries...)))
			}
			t := table{}
			t.add("Time", "Node", "Credential", "Client", "Action", "Result")
			for _, e := range entries {
				t.add(e.Time.Local().Format(time.DateTime), e.Node, a.printable(cmp.Or(e.Name, "-")), e.Peer, a.printable(e.Action), a.printable(cmp.Or(e.Error, "ok")))
			}
			return errors.Join(err, t.print(a.out))
		},
	}
	a.addJSONFlag(cmd)
	return cmd
}
