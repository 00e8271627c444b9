package store

import (
	"context"
	_ "embed" // rules.yml
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/rules"
	"github.com/prometheus/prometheus/storage"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/telemetry/push"
)

// RuleConfig says which rules are evaluated, where, and who is told of alerts.
type RuleConfig struct {
	Files         []string // patterns of files in Prometheus' format, beside the rules that come with BenchFS
	Alertmanagers []string // base addresses
	Webhooks      []string // addresses that get alerts in the form of Alertmanager's webhooks

	// Stores returns the base addresses of the stores that evaluate the rules, "" for this one. They come to the same results at the
	// same times. nil means this one only.
	Stores func() []string
}

// shippedRules is the name under which shipped appears.
const shippedRules = "benchfs"

//go:embed rules.yml
var shipped []byte

// ruleLoader loads the shipped rules and files.
type ruleLoader struct{ log *zap.Logger }

func (l ruleLoader) Load(name string, ignoreUnknown bool, scheme model.ValidationScheme) (*rulefmt.RuleGroups, []error) {
	if name == shippedRules {
		return rulefmt.Parse(shipped, ignoreUnknown, scheme, newParser(), slogTo(l.log))
	}
	return rulefmt.ParseFile(name, ignoreUnknown, scheme, newParser(), slogTo(l.log))
}

func (ruleLoader) Parse(query string) (parser.Expr, error) { return newParser().ParseExpr(query) }

// Check returns the names of all files with rules, and an error if there is a fault in one.
func (c RuleConfig) Check() ([]string, error) {
	files := []string{shippedRules}
	for _, pattern := range c.Files {
		found, err := filepath.Glob(pattern)
		if err == nil && len(found) == 0 {
			err = errors.New("no such file")
		}
		if err != nil {
			return nil, fmt.Errorf("rules %s: %w", pattern, err)
		}
		files = append(files, found...)
	}
	var faults []error
	for _, name := range files {
		_, errs := ruleLoader{zap.NewNop()}.Load(name, false, model.UTF8Validation)
		for _, err := range errs {
			faults = append(faults, fmt.Errorf("rules %s: %w", name, err))
		}
	}
	return files, errors.Join(faults...)
}

func (s *Store) newRules(files []string) error {
	s.rules = rules.NewManager(&rules.ManagerOptions{
		QueryFunc: rules.EngineQueryFunc(s.engine, s.queryable(false)), Queryable: s.queryable(false), Appendable: ruleStorage{s},
		NotifyFunc: s.alert, Context: s.closing, Logger: slogTo(s.log), Registerer: s.own, GroupLoader: ruleLoader{s.log}, Parser: s.parser,
		OutageTolerance: time.Hour, ForGracePeriod: 10 * time.Minute, ResendDelay: time.Minute,
	})
	return s.useRules(files)
}

// ReloadRules reads the files with rules again. After an error the old rules go on.
func (s *Store) ReloadRules() error {
	files, err := s.cfg.Rules.Check()
	if err = errors.Join(err, s.Ready(s.closing)); err != nil {
		return err
	}
	return s.useRules(files)
}

func (s *Store) useRules(files []string) error {
	return s.rules.Update(time.Minute, files, labels.EmptyLabels(), "", func(ctx context.Context, g *rules.Group, t time.Time) {
		if slices.Contains(s.cfg.Rules.Stores(), "") {
			rules.DefaultEvalIterationFunc(ctx, g, t)
		}
	})
}

// runRules evaluates the rules until the store closes.
func (s *Store) runRules() {
	defer context.AfterFunc(s.closing, s.rules.Stop)()
	s.rules.Run()
}

// ruleStorage stores the results of rules.
type ruleStorage struct{ s *Store }

func (r ruleStorage) Appender(context.Context) storage.Appender { return &ruleAppender{s: r.s} }

// ruleAppender collects the results of one rule. Only what the rules use of a storage.Appender is there.
type ruleAppender struct {
	storage.Appender
	s *Store
	collector
}

func (a *ruleAppender) SetOptions(*storage.AppendOptions) {}
func (a *ruleAppender) Rollback() error                   { return nil }

func (a *ruleAppender) Append(_ storage.SeriesRef, ls labels.Labels, t int64, v float64) (storage.SeriesRef, error) {
	return a.collector.Append(0, ls, 0, t, v, nil, nil, storage.AOptions{})
}

func (a *ruleAppender) AppendHistogram(_ storage.SeriesRef, ls labels.Labels, t int64, h *histogram.Histogram, fh *histogram.FloatHistogram) (storage.SeriesRef, error) {
	return a.collector.Append(0, ls, 0, t, 0, h, fh, storage.AOptions{})
}

func (a *ruleAppender) Commit() error {
	if len(a.request.Timeseries) == 0 {
		return nil
	}
	plain, err := a.request.Marshal()
	if err != nil {
		return err
	}
	b := writes.Get().(*write)
	defer a.s.done(b)
	b.scope = push.Copy // every store that evaluates the rules has its own
	if all := a.s.cfg.Rules.Stores(); len(all) > 0 && all[0] == "" {
		b.scope = push.First
	}
	_, err = a.s.ingest(b, plain, snappy.Encode(nil, plain), false)
	if no := (*refusal)(nil); errors.As(err, &no) && no.code == http.StatusBadRequest {
		a.s.log.Debug("results of rules refused", zap.Error(err))
		return nil // they are there already
	}
	return err
}
