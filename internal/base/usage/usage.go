// Package usage adjusts the help text of the programs.
package usage

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// ShortenSwitches makes root and its subcommands list a boolean flag that is off by default as "--all", the way
// coreutils do. pflag lists it as "--all[=true|false]", and has no setting for that. A flag that is on by default keeps
// the suffix, which shows how to turn it off.
func ShortenSwitches(root *cobra.Command) {
	printUsage := root.UsageFunc()
	root.SetUsageFunc(func(c *cobra.Command) error {
		// This cannot be done in advance, because cobra adds --help and --version only when the command runs.
		c.LocalFlags().VisitAll(hideSuffix)
		c.InheritedFlags().VisitAll(hideSuffix)
		return printUsage(c)
	})
}

// hideSuffix hides the method IsBoolFlag, by which pflag decides on the suffix. Parsing does not depend on it.
func hideSuffix(f *pflag.Flag) {
	if f.Value.Type() == "bool" && f.DefValue == "false" {
		f.Value = struct{ pflag.Value }{f.Value}
	}
}
