package bench

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// Save atomically writes the report to a file in dir and returns its path. It creates dir if
// necessary.
func (r *Report) Save(dir string) (string, error) {
	text, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return "", err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	f, err := os.CreateTemp(dir, ".new-")
	if err != nil {
		return "", err
	}
	name := filepath.Join(dir, r.Time.Format("20060102T150405.000000Z-")+strings.ReplaceAll(r.Name, " ", "-")+".json")
	_, err = f.Write(append(text, '\n'))
	if err = errors.Join(err, f.Close()); err == nil {
		err = os.Rename(f.Name(), name)
	}
	if err != nil {
		return "", errors.Join(err, os.Remove(f.Name()))
	}
	return name, nil
}

// Load reads one report file, or all reports in a directory, oldest first.
func Load(name string) ([]*Report, error) {
	info, err := os.Stat(name)
	if err != nil {
		return nil, err
	}
	names := []string{name}
	if info.IsDir() {
		if names, err = fs.Glob(os.DirFS(name), "*.json"); err != nil {
			return nil, err
		}
		slices.Sort(names)
		for i := range names {
			names[i] = filepath.Join(name, names[i])
		}
	}
	var all []*Report
	for _, name := range names {
		text, err := os.ReadFile(name)
		if err != nil {
			return nil, err
		}
		r := new(Report)
		if err := json.Unmarshal(text, r); err != nil || len(r.Results) == 0 {
			return nil, errors.Join(fmt.Errorf("%s is not a benchmark report", name), err)
		}
		all = append(all, r)
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s contains no reports", name)
	}
	return all, nil
}
