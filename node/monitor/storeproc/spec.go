package storeproc

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	httpconfig "github.com/prometheus/common/config"
	"go.uber.org/zap/zapcore"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/metrics/store"
)

// Spec is all that the child knows about its node and cluster. Changes to Topology, Revoked, LogLevel
// and the retention apply to a running child.
type Spec struct {
	NodeID      string
	Dir         string // the only directory that a confined child may modify
	Confine     bool
	MemoryBytes int64 // private resident memory at which the child is killed
	Nice        int   // added to the daemon's nice value
	Settings    config.Metrics
	Credentials auth.Files
	Revoked     []string // serial numbers of certificates
	Topology    store.Topology
	LogLevel    zapcore.Level
}

// storeConfig returns the part of the store's configuration that comes from the settings.
func (s *Spec) storeConfig() store.Config {
	settings := s.Settings
	archive := settings.Archive
	if archive != "" {
		archive = strings.TrimRight(archive, "/") + "/" + s.NodeID
	}
	outOfOrder := cmp.Or(time.Duration(settings.OutOfOrder), -1) // 0 would select the store's default
	return store.Config{
		Dir: s.Dir, Version: version.String(), MemoryBytes: s.MemoryBytes,
		Experimental: settings.Experimental, Retention: time.Duration(settings.Retention),
		Forward: settings.Forward, Admin: settings.AdminAPI, Archive: archive,
		Rules: store.RuleConfig{
			Files: settings.Rules, Alertmanagers: settings.Alertmanagers, Webhooks: settings.Webhooks,
		},
		MaxBytes: settings.MaxStorageGB << 30, Durability: store.Durability(settings.Durability),
		OutOfOrder: outOfOrder, Future: time.Duration(settings.Future),
		MaxRequestBytes: int(settings.MaxRequestBytes), BufferSamples: int(settings.BufferSamples),
		QueryTimeout: time.Duration(settings.QueryTimeout), MaxQueries: settings.MaxQueries,
		MaxSamples: int(settings.MaxQuerySamples), MaxResponseBytes: int(settings.MaxResponseBytes),
		MaxQueryBytes: settings.MaxQueryBytes,
		MaxSeries:     int(settings.MaxSeries), MaxLabels: settings.MaxLabels, MaxLabelBytes: settings.MaxLabelBytes,
	}
}

// CheckFiles validates the rule files and the forwarding configuration that cfg refers to.
func CheckFiles(cfg config.Metrics) error {
	_, rulesErr := store.RuleConfig{Files: cfg.Rules}.Check()
	_, forwardErr := NewForwardClient(cfg.ForwardConfig)
	return errors.Join(rulesErr, forwardErr)
}

// NewForwardClient returns the HTTP client for external systems, configured from file unless that
// is empty. It has no cluster credentials.
func NewForwardClient(file string) (*http.Client, error) {
	if file == "" {
		return http.DefaultClient, nil
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("metrics.forward_config: %w", err)
	}
	c, err := httpconfig.LoadHTTPConfig(string(text))
	if err != nil {
		return nil, fmt.Errorf("metrics.forward_config: %s: %w", file, err)
	}
	c.SetDirectory(filepath.Dir(file))
	return httpconfig.NewClientFromConfig(*c, "forward")
}
