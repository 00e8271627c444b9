package store

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
)

// adminAPI deletes series and takes snapshots.
type adminAPI struct {
	*env
	front   *frontend
	cluster *cluster
	db      *database
}

// requireAdmin responds with 403 unless the admin API is enabled.
func (a *adminAPI) requireAdmin(do apiFunc) apiFunc {
	return func(r *http.Request) (*apiResult, error) {
		if !a.cfg.Admin {
			err := errors.New("admin API is disabled; set metrics.admin_api to enable it")
			return nil, &apiError{http.StatusForbidden, "unavailable", err}
		}
		return do(r)
	}
}

// onAllStores runs a request locally and then on every peer. Otherwise the peers' replicas of
// deleted samples would still appear in query results.
func (a *adminAPI) onAllStores(do apiFunc) apiFunc {
	return func(r *http.Request) (*apiResult, error) {
		if a.cfg.Topology().Unjoined {
			return nil, unavailable(errors.New("this node has not joined the cluster yet"))
		}
		rep, err := do(r)
		if err != nil {
			return nil, err
		}
		if _, c := callPeersForAllTime[any](a.cluster, r); len(c.unreachable) > 0 {
			err := errors.Join(c.unreachable...)
			return nil, unavailable(fmt.Errorf("request did not complete on all stores; retry it: %w", err))
		}
		return rep, nil
	}
}

// runTwice repeats a cluster-wide deletion. During the first pass, a store may replicate pending
// samples to a peer that has already deleted the series.
func runTwice(do apiFunc) apiFunc {
	return func(r *http.Request) (*apiResult, error) {
		if rep, err := do(r); err != nil || isLocal(r) {
			return rep, err
		}
		return do(r)
	}
}

// deleteSeries writes tombstones for the matching samples in a time range. The samples stay on disk
// until cleanTombstones.
func (a *adminAPI) deleteSeries(r *http.Request) (*apiResult, error) {
	if len(r.Form["match[]"]) == 0 {
		return nil, badData(errors.New("no match[] parameter provided"))
	}
	start, end, err := rangeParams(r)
	if err != nil {
		return nil, err
	}
	selectors, err := a.front.parseSelectors(r)
	if err != nil {
		return nil, err
	}

	// Writes that are still queued for a replica could arrive there after its own deletion, and bring the samples
	// back. So draw a line in the WAL, and delete only once everything before it has been replicated.
	next, err := a.db.cutSegment()
	if err != nil {
		return nil, unavailable(err)
	} else if err := a.db.forwarder.awaitReplication(r.Context(), next); err != nil {
		return nil, unavailable(err)
	}
	return &apiResult{}, a.db.deleteSeries(r.Context(), start, end, selectors)
}

// cleanTombstones rewrites blocks without their deleted samples.
func (a *adminAPI) cleanTombstones(*http.Request) (*apiResult, error) {
	return &apiResult{}, a.db.tsdb.CleanTombstones()
}

// snapshot copies all blocks and, unless skip_head is set, the head into a directory that can be
// opened as a store.
func (a *adminAPI) snapshot(r *http.Request) (*apiResult, error) {
	withoutHead, err := param(r, "skip_head", strconv.ParseBool, false)
	if err != nil {
		return nil, err
	}
	if err := a.db.disk.checkSnapshotRoom(); err != nil {
		return nil, err
	}
	if !withoutHead {
		// A TSDB snapshot omits the out-of-order head, so those samples must be in blocks first.
		if err := a.db.compactAll(); err != nil {
			return nil, err
		}
	}

	name := a.cfg.Now().UTC().Format("20060102T150405.000000000Z")
	dir := filepath.Join(a.cfg.Blocks, snapshotsDir, name)
	if err := os.MkdirAll(dir, 0o750); err != nil {
		return nil, err
	}
	if err := a.db.tsdb.Snapshot(dir, !withoutHead); err != nil {
		return nil, errors.Join(fmt.Errorf("snapshot blocks: %w", err), os.RemoveAll(dir))
	}
	return &apiResult{data: map[string]string{"name": name}}, nil
}
