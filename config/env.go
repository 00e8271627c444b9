package config

import (
	"slices"
	"strings"
)

// clientCredentialVars hold a client's credentials. The daemon's are BENCHFS_NETWORK_*.
var clientCredentialVars = []string{"BENCHFS_SECRET_FILE", "BENCHFS_TLS_CERT", "BENCHFS_TLS_KEY", "BENCHFS_TLS_CA"}

// noteStrayEnv records the variables that look like settings but are none. They are not errors,
// because clients and tools share the prefix.
func (c *Config) noteStrayEnv(env []string) {
	for _, pair := range env {
		name, value, _ := strings.Cut(pair, "=")
		suffix, ours := strings.CutPrefix(name, "BENCHFS_")
		if !ours || value == "" {
			continue
		}

		// One shell often serves both a node and its clients. A client's credentials suggest a mix-up only if the
		// node has none of its own.
		if slices.Contains(clientCredentialVars, name) && !c.Network.CredentialFiles().Empty() {
			continue
		}

		var meant []string
		for _, k := range c.keys() {
			if strings.ToUpper(k.name) == suffix {
				meant = append(meant, k.envVar())
			}
		}
		if len(meant) > 0 {
			c.notes = append(c.notes, name+": has no effect on a node; did you mean "+strings.Join(meant, " or ")+"?")
		}
	}
}

// CheckClientEnv returns a warning for each variable in env, given in [os.Environ] format, that is
// probably a misspelling of one that clients read.
func CheckClientEnv(env []string) (warnings []string) {
	known := append([]string{"BENCHFS_SERVER", "BENCHFS_JOB"}, clientCredentialVars...)
	for _, pair := range env {
		name, _, _ := strings.Cut(pair, "=")
		if !strings.HasPrefix(name, "BENCHFS_") || slices.Contains(known, name) {
			continue
		}
		resembles := func(k string) bool { return editDistance(name, k) <= 1 || k == name+"_FILE" || k+"_FILE" == name }
		if i := slices.IndexFunc(known, resembles); i >= 0 {
			warnings = append(warnings, name+": unknown variable; did you mean "+known[i]+"?")
		}
	}
	return warnings
}
