package store

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
)

// admin answers a request that changes what is stored, if that is allowed.
func (s *Store) admin(do answer) answer {
	return func(r *http.Request) (*reply, error) {
		if !s.cfg.Admin {
			return nil, &apiError{http.StatusForbidden, "unavailable", errors.New("series may not be deleted or copied over HTTP here")}
		}
		return do(r)
	}
}

// everywhere has the other stores do the same: their copies would show in every answer.
func (s *Store) everywhere(do answer) answer {
	return func(r *http.Request) (*reply, error) {
		rep, err := do(r)
		if err != nil {
			return nil, err
		}
		if _, err := askPeers[any](s, r); err != nil {
			return nil, &apiError{http.StatusServiceUnavailable, "unavailable", fmt.Errorf("not done by all stores, repeat it: %w", err)}
		}
		return rep, nil
	}
}

// twice is for deleting: the copies that one store sends before it deletes may reach another that has done so already.
func twice(do answer) answer {
	return func(r *http.Request) (*reply, error) {
		if rep, err := do(r); err != nil || isLocal(r) {
			return rep, err
		}
		return do(r)
	}
}

// deleteSeries removes the samples of series in a time. They are only marked, until cleanTombstones.
func (s *Store) deleteSeries(r *http.Request) (*reply, error) {
	if len(r.Form["match[]"]) == 0 {
		return nil, badData(errors.New("no match[] parameter provided"))
	}
	start, err := timeParam(r, "start", minTime)
	if err != nil {
		return nil, err
	}
	end, err := timeParam(r, "end", maxTime)
	if err != nil {
		return nil, err
	}
	selectors, err := s.selectors(r)
	if err != nil {
		return nil, err
	}
	if err := s.awaitCopies(r.Context()); err != nil {
		return nil, &apiError{http.StatusServiceUnavailable, "unavailable", err}
	}
	s.tidying.Lock()
	defer s.tidying.Unlock()
	if err := s.flush(r.Context()); err != nil { // or a restart would bring back what is in the journal
		return nil, err
	}
	for _, selector := range selectors {
		if err := s.db.Delete(r.Context(), start.UnixMilli(), end.UnixMilli(), selector...); err != nil {
			return nil, fmt.Errorf("delete series: %w", err)
		}
	}
	return &reply{}, nil
}

// cleanTombstones removes from the disk what was deleted.
func (s *Store) cleanTombstones(*http.Request) (*reply, error) {
	return &reply{}, s.db.CleanTombstones()
}

// snapshot copies all blocks, and with them what is in memory, into a directory that a store can open.
func (s *Store) snapshot(r *http.Request) (*reply, error) {
	withoutHead := false
	if p := r.FormValue("skip_head"); p != "" {
		var err error
		if withoutHead, err = strconv.ParseBool(p); err != nil {
			return nil, badParam("skip_head", err)
		}
	}
	if !withoutHead {
		if err := s.compactLate(); err != nil { // which the database leaves out of its copy
			return nil, err
		}
	}
	name := s.cfg.Now().UTC().Format("20060102T150405.000000000Z")
	dir := filepath.Join(s.cfg.Blocks, "snapshots", name)
	if err := os.MkdirAll(dir, 0o750); err != nil {
		return nil, err
	}
	if err := s.db.Snapshot(dir, !withoutHead); err != nil {
		return nil, errors.Join(fmt.Errorf("copy the blocks: %w", err), os.RemoveAll(dir))
	}
	return &reply{data: map[string]string{"name": name}}, nil
}
