package main

import (
	"context"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"
)

// completionTimeout bounds how long completion can block the shell.
const completionTimeout = 2 * time.Second

// completeArgs completes text as a cluster path. It falls back to the shell's file completion for
// arguments that may be local paths.
func (a *app) completeArgs(cmd *cobra.Command, args []string, text string) ([]cobra.Completion, cobra.ShellCompDirective) {
	fallback := cobra.ShellCompDirectiveNoFileComp
	switch cmd.Name() {
	case "sync":
		return nil, cobra.ShellCompDirectiveDefault
	case "put":
		if len(args) == 0 {
			return nil, cobra.ShellCompDirectiveDefault
		}
		fallback = cobra.ShellCompDirectiveDefault
	case "get":
		fallback = cobra.ShellCompDirectiveDefault
	case "chmod", "chown":
		if len(args) == 0 {
			return nil, fallback
		}
	}
	names := a.completePath(cmd.Context(), text)
	switch {
	case len(names) == 0:
		return nil, fallback
	case len(names) == 1 && strings.HasSuffix(names[0], "/"):
		return names, cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveNoSpace // the path may continue
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

// completePath returns the cluster paths that start with text, or nil on error. Directories have a
// trailing slash.
func (a *app) completePath(ctx context.Context, text string) []string {
	ctx, cancel := context.WithTimeout(ctx, completionTimeout)
	defer cancel()
	files, err := a.remoteFS(ctx)
	if err != nil {
		return nil
	}
	dir, start := text[:strings.LastIndexByte(text, '/')+1], text[strings.LastIndexByte(text, '/')+1:]
	if dir == "" {
		dir = "/"
	}
	entries, err := files.ReadDir(dir)
	if err != nil {
		return nil
	}
	var names []string
	for _, e := range entries {
		name := e.Name()
		hidden := strings.HasPrefix(name, ".") && start == ""
		// Control characters are delimiters in the completion protocol.
		if hidden || !strings.HasPrefix(name, start) || strings.ContainsFunc(name, unicode.IsControl) {
			continue
		}
		if e.IsDir() {
			name += "/"
		}
		names = append(names, dir+name)
	}
	return names
}
