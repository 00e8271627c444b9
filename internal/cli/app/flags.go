package app

import (
	"github.com/spf13/cobra"
)

// AddShorthand adds a hidden single-letter alias for an existing flag.
func AddShorthand(cmd *cobra.Command, name, letter string) {
	same := *cmd.Flags().Lookup(name)
	same.Name = name + "-" + letter
	same.Shorthand = letter
	same.Hidden = true
	cmd.Flags().AddFlag(&same)
}

// AddChoiceFlag adds a boolean flag that stores its name in choice. If several flags share choice,
// the last one on the command line wins.
func AddChoiceFlag(cmd *cobra.Command, choice *string, name, letter, usage string) {
	cmd.Flags().BoolFuncP(name, letter, usage, func(string) error {
		*choice = name
		return nil
	})
}

// NewGroup returns a command that only has subcommands. missing is the error if none is given.
func NewGroup(name, short, missing string, subcommands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: name, Short: short, Args: cobra.NoArgs}
	cmd.RunE = func(*cobra.Command, []string) error { return Usagef("%s", missing) }
	cmd.AddCommand(subcommands...)
	return cmd
}
