package job

import (
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/stage"
)

// checkExpansion refuses a pattern that the shell has expanded after a flag. Its second match ends the flags, and would
// be run as the command.
func (v *runCmd) checkExpansion(cmd *cobra.Command, args []string) error {
	if len(args) == 0 || cmd.ArgsLenAtDash() == 0 {
		return nil
	}
	_, err := exec.LookPath(args[0])
	isProgram := err == nil
	hasLaterCommand := slices.Contains(args, "--")

	for _, flag := range []struct {
		name, dir string
		values    []string
	}{
		{"--attach", "/data", v.attach},
		{"--stage-in", "/", v.stageIn},
		{"--drain", "/", v.drain},
		{"--stage-out", "/", v.stageOut},
	} {
		if len(flag.values) == 0 {
			continue
		}

		// A real command may lie beside the data, as in '--stage-in ./data ./train'. Some file systems make all files
		// executable, though, so a program is refused if both other signs are there.
		last := flag.values[len(flag.values)-1]
		isAlike := filepath.Ext(last) == filepath.Ext(args[0])
		isMatch := hasLaterCommand || isAlike
		if isProgram {
			isMatch = hasLaterCommand && isAlike && filepath.Ext(last) != ""
		}
		if hint := stage.SuggestParent(last, args[0], flag.dir); isMatch && hint != "" {
			return app.Usagef("%s takes one location, but %s follows it\nhint: %s",
				flag.name, filetree.Quote(args[0]), hint)
		}
	}
	return nil
}

// checkOneSource validates the arguments of 'benchfs attach'.
func checkOneSource(cmd *cobra.Command, args []string) error {
	err := cobra.ExactArgs(1)(cmd, args)
	if len(args) > 1 {
		if hint := stage.SuggestParent(args[0], args[1], "/data"); hint != "" {
			return app.WithHint(err, "hint: "+hint)
		}
	}
	return err
}
