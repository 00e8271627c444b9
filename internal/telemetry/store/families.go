package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/prometheus/common/model"

	"github.com/benchfs/benchfs/internal/telemetry/remotewrite"
	"github.com/benchfs/benchfs/internal/vfs"
)

// families remembers what senders told about metric families. What is not in its file yet, the journal holds.
type families struct {
	fs   vfs.FS
	path string

	mu      sync.RWMutex
	byName  map[string][]family
	changed bool // since the file was written
}

// family is what one sender said of a family.
type family struct {
	Type model.MetricType `json:"type"`
	Help string           `json:"help"`
	Unit string           `json:"unit"`
}

// Limits of what is remembered: of one family the newest descriptions.
const (
	maxFamilies     = 100_000
	maxDescriptions = 4
)

func openFamilies(fsys vfs.FS, path string) (*families, error) {
	f := &families{fs: fsys, path: path, byName: map[string][]family{}}
	b, err := vfs.ReadFile(fsys, path)
	if errors.Is(err, fs.ErrNotExist) {
		return f, nil
	} else if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(b, &f.byName); err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	return f, nil
}

// learn remembers families.
func (f *families) learn(told []remotewrite.Family) {
	f.mu.RLock()
	news := slices.DeleteFunc(slices.Clone(told), func(t remotewrite.Family) bool {
		return slices.Contains(f.byName[t.Name], family{t.Type, t.Help, t.Unit})
	})
	f.mu.RUnlock()
	if len(news) == 0 {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, t := range news {
		f.note(strings.Clone(t.Name), family{t.Type, strings.Clone(t.Help), strings.Clone(t.Unit)})
	}
}

// note adds a description. f.mu is held.
func (f *families) note(name string, told family) {
	known := f.byName[name]
	if slices.Contains(known, told) || known == nil && len(f.byName) >= maxFamilies {
		return
	}
	if len(known) == maxDescriptions {
		known = slices.Clone(known[1:]) // readers may hold the old slice
	}
	f.byName[name] = append(slices.Clip(known), told)
	f.changed = true
}

// save writes the file if there is something new.
func (f *families) save() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.changed {
		return nil
	}
	b, err := json.Marshal(f.byName)
	if err == nil {
		err = vfs.WriteFile(f.fs, f.path, b, 0o640)
	}
	f.changed = err != nil
	return err
}

// metadata answers what is known of metric families.
func (s *Store) metadata(r *http.Request) (*reply, error) {
	limit, perMetric := -1, -1
	for name, p := range map[string]*int{"limit": &limit, "limit_per_metric": &perMetric} {
		if v := r.FormValue(name); v != "" {
			n, err := strconv.Atoi(v)
			if err != nil {
				return nil, badData(fmt.Errorf("%s must be a number", name))
			}
			*p = n
		}
	}
	metric := r.FormValue("metric")
	known := s.families.find(metric)
	found := map[string][]family{}
	rep := &reply{data: found}
	if s.cfg.Peers != nil && !isLocal(r) {
		for _, addr := range s.cfg.Peers() {
			p := &peer{client: s.cfg.Client, addr: addr}
			rep.warnings.Merge(p.warn(p.families(r.Context(), metric, known)))
		}
	}
	for name, all := range known {
		if limit >= 0 && len(found) >= limit {
			break
		}
		if perMetric > 0 && len(all) > perMetric {
			all = all[len(all)-perMetric:]
		}
		found[name] = all
	}
	return rep, nil
}

// find returns what is known of one family, or of all if the name is empty.
func (f *families) find(name string) map[string][]family {
	f.mu.RLock()
	defer f.mu.RUnlock()
	if name == "" {
		return maps.Clone(f.byName)
	}
	found := map[string][]family{}
	if all := f.byName[name]; all != nil {
		found[name] = all
	}
	return found
}

// families adds to known what another store knows of one family, or of all.
func (p *peer) families(ctx context.Context, name string, known map[string][]family) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, p.addr+"/api/v1/metadata?"+url.Values{"metric": {name}}.Encode(), nil)
	if err != nil {
		return err
	}
	body, err := p.do(req)
	if err != nil {
		return err
	}
	defer body.Close() // it was only read
	var answer struct{ Data map[string][]family }
	if err := json.NewDecoder(io.LimitReader(body, maxPeerAnswer)).Decode(&answer); err != nil {
		return err
	}
	for name, all := range answer.Data {
		for _, told := range all {
			if !slices.Contains(known[name], told) {
				known[name] = append(slices.Clip(known[name]), told)
			}
		}
	}
	return nil
}
