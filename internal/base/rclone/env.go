package rclone

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

var (
	// accessVariables has the prefixes of the variables that configure rclone and its libraries for Google, Azure and
	// OpenStack.
	accessVariables = []string{"RCLONE_", "XDG_CONFIG_HOME=", "GOOGLE_", "AZURE_", "OS_"}

	// ignoredVariables has the prefixes of those that would change whom the server admits, hide the log line with its
	// address, put secrets into the log, or silently leave files out.
	ignoredVariables = []string{
		"RCLONE_RC=", "RCLONE_RC_", "RCLONE_METRICS_", "LISTEN_FDS=",
		"RCLONE_LOG_", "RCLONE_SYSLOG", "RCLONE_USE_JSON_LOG=", "RCLONE_QUIET=", "RCLONE_PROGRESS", "JOURNAL_STREAM=",
		"RCLONE_VERBOSE=", "RCLONE_DUMP",
		"RCLONE_EXCLUDE", "RCLONE_INCLUDE", "RCLONE_FILTER", "RCLONE_FILES_FROM", "RCLONE_MIN_", "RCLONE_MAX_AGE=",
		"RCLONE_MAX_SIZE=", "RCLONE_MAX_DEPTH=", "RCLONE_HASH_FILTER=",
		"RCLONE_METADATA_EXCLUDE", "RCLONE_METADATA_INCLUDE", "RCLONE_METADATA_FILTER",
		"RCLONE_SKIP_LINKS=", "RCLONE_LOCAL_SKIP_", "RCLONE_SKIP_SPECIALS=",
		"RCLONE_ONE_FILE_SYSTEM=", "RCLONE_LOCAL_ONE_FILE_SYSTEM=",
	}
)

func hasAnyPrefix(entry string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(entry, prefix) })
}

// Environ returns the entries that give a process with another environment and working directory the same remotes.
func Environ() (env []string) {
	for _, entry := range os.Environ() {
		if !hasAnyPrefix(entry, accessVariables) {
			continue
		}

		// rclone itself expands a tilde or a variable at the start of a path.
		name, value, _ := strings.Cut(entry, "=")
		isPath := name == "RCLONE_CONFIG" || name == "GOOGLE_APPLICATION_CREDENTIALS" ||
			strings.HasSuffix(name, "_FILE")
		if abs, err := filepath.Abs(value); err == nil && isPath && value != "" && value[0] != '~' && value[0] != '$' {
			value = abs
		}
		env = append(env, name+"="+value)
	}
	return env
}
