// Command stylecheck reports statements that are hidden inside other statements, and go:linkname. 'make lint' runs it.
//
// Usage:
//
//	stylecheck DIR...
//
// It checks all Go files below the directories, whatever their build tags, except for generated ones. The exit
// status is 1 if there are findings, and 2 if a file cannot be read or parsed.
package main

import (
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
)

// foreignDirs hold no source of this project.
var foreignDirs = []string{".git", "bin", "dist", "node_modules", "testdata"}

func main() {
	flag.Parse()

	status := 0
	for _, root := range flag.Args() {
		findings, err := checkTree(root)
		if err != nil {
			fmt.Fprintln(os.Stderr, "stylecheck:", err)
			os.Exit(2)
		}
		for _, finding := range findings {
			fmt.Println(finding)
			status = 1
		}
	}
	os.Exit(status)
}

// checkTree returns the findings in the files below root.
func checkTree(root string) ([]string, error) {
	var findings []string
	err := filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && slices.Contains(foreignDirs, entry.Name()) {
			return fs.SkipDir
		}
		if filepath.Ext(path) != ".go" {
			return nil
		}

		positions := token.NewFileSet()
		file, err := parser.ParseFile(positions, path, nil, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		if !ast.IsGenerated(file) {
			findings = append(findings, checkFile(positions, file)...)
		}
		return nil
	})
	return findings, err
}
