package store

import (
	"context"
	_ "embed" // rules.yml
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/rules"
	"github.com/prometheus/prometheus/storage"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/metrics/admission"
	"github.com/benchfs/benchfs/internal/stats/push"
)

// RuleConfig configures rule evaluation and alert delivery.
type RuleConfig struct {
	Files         []string // globs of Prometheus rule files, in addition to the built-in rules
	Alertmanagers []string // base URLs
	Webhooks      []string // URLs that receive alerts in Alertmanager's webhook format
}

// builtinRulesName is the file name under which the built-in rules are reported.
const builtinRulesName = "benchfs"

//go:embed rules.yml
var builtinRules string

// failRuleDurations shortens the windows of the built-in rules, and their other durations five times more.
var failRuleDurations = failpoint.New("metrics.rules.durations")

// BuiltinRules returns the rules that every cluster evaluates, as a Prometheus rule file.
func BuiltinRules() []byte {
	if !failpoint.Enabled {
		return []byte(builtinRules)
	}
	durations := regexp.MustCompile(`(\[|for: |interval: )(\d+[smh])`)
	return []byte(durations.ReplaceAllStringFunc(builtinRules, func(text string) string {
		match := durations.FindStringSubmatch(text)
		d, _ := time.ParseDuration(match[2]) // the pattern admits only valid ones
		if match[1] == "[" {
			return match[1] + model.Duration(failRuleDurations.Limit(d)).String()
		}
		return match[1] + model.Duration(failRuleDurations.Limit(5*d)/5).String()
	}))
}

// ruleLoader loads the built-in rules and rule files.
type ruleLoader struct{ log *zap.Logger }

func (l ruleLoader) Load(name string, lenient bool, scheme model.ValidationScheme) (*rulefmt.RuleGroups, []error) {
	if name == builtinRulesName {
		return rulefmt.Parse(BuiltinRules(), lenient, scheme, promqlParser, newSlogLogger(l.log))
	}
	return rulefmt.ParseFile(name, lenient, scheme, promqlParser, newSlogLogger(l.log))
}

func (ruleLoader) Parse(query string) (parser.Expr, error) { return promqlParser.ParseExpr(query) }

// Check expands the globs, validates every rule file and returns the file names. A glob without
// matches is an error.
func (c RuleConfig) Check() ([]string, error) {
	files := []string{builtinRulesName}
	for _, pattern := range c.Files {
		found, err := filepath.Glob(pattern)
		if err != nil {
			return nil, fmt.Errorf("rules %s: %w", pattern, err)
		}
		if len(found) == 0 {
			return nil, fmt.Errorf("rules %s: no such file", pattern)
		}
		files = append(files, found...)
	}

	// The built-in rules are left to the tests. Parsing them would slow the start of each node that has no store.
	var invalid []error
	for _, name := range files[1:] {
		_, errs := ruleLoader{zap.NewNop()}.Load(name, false, model.UTF8Validation)
		for _, err := range errs {
			invalid = append(invalid, fmt.Errorf("rules %s: %w", name, err))
		}
	}
	return files, errors.Join(invalid...)
}

// ruler evaluates the rules, stores their results and sends their alerts.
type ruler struct {
	*env
	engine   admission.Engine
	cluster  *cluster
	ingester *ingester
	notifier notifier
	manager  *rules.Manager
}

// newRuler returns a ruler without rules. Evaluations and notifications are canceled when ctx ends.
func newRuler(ctx context.Context, e *env, engine admission.Engine, c *cluster, in *ingester) *ruler {
	ru := &ruler{env: e, engine: engine, cluster: c, ingester: in, notifier: notifier{env: e}}
	current := func(from, to int64) (storage.Querier, error) { return c.queryable(false).Querier(from, to) }

	// The durations are Prometheus' defaults.
	ru.manager = rules.NewManager(&rules.ManagerOptions{
		QueryFunc: ru.evaluate, Queryable: storage.QueryableFunc(current), AppendableV2: ru,
		NotifyFunc: ru.notifier.send, Context: ctx, Logger: newSlogLogger(e.log), Registerer: e.registry,
		GroupLoader: ruleLoader{e.log}, Parser: promqlParser,
		OutageTolerance: time.Hour, ForGracePeriod: 10 * time.Minute, ResendDelay: time.Minute,
	})
	return ru
}

// evaluate implements [rules.QueryFunc]. Rules neither queue nor share memory with clients.
func (ru *ruler) evaluate(ctx context.Context, query string, at time.Time) (promql.Vector, error) {
	ctx, leave, err := ru.engine.Gate.Enter(ctx, admission.Rule)
	if err != nil {
		return nil, err
	}
	defer leave()
	return rules.EngineQueryFunc(ru.engine, ru.cluster.queryable(false))(ctx, query, at)
}

func (ru *ruler) load(files []string) error {
	// Every store loads the rules, and decides at each evaluation whether it is an evaluator. It can then take over
	// without a reload. The interval is Prometheus' default.
	evaluate := func(ctx context.Context, g *rules.Group, t time.Time) {
		if slices.Contains(ru.cfg.Topology().RuleStores, "") {
			rules.DefaultEvalIterationFunc(ctx, g, t)
		}
	}
	return ru.manager.Update(time.Minute, files, labels.EmptyLabels(), "", evaluate)
}

// run evaluates the rules until ctx ends.
func (ru *ruler) run(ctx context.Context) {
	stop := context.AfterFunc(ctx, ru.manager.Stop)
	defer stop()
	ru.manager.Run()
	ru.notifier.pending.Wait()
}

// AppenderV2 implements [storage.AppendableV2] for the results of rules.
func (ru *ruler) AppenderV2(ctx context.Context) storage.AppenderV2 {
	a := &ruleAppender{in: ru.ingester}
	origin, _ := ctx.Value(promql.QueryOrigin{}).(map[string]any)
	if group, _ := origin["ruleGroup"].(map[string]string); group["file"] == builtinRulesName {
		a.sender = admission.BuiltinRule
	}
	return a
}

// ruleAppender buffers the results of one rule.
type ruleAppender struct {
	in     *ingester
	sender admission.Sender
	collector
}

func (a *ruleAppender) Rollback() error { return nil }

func (a *ruleAppender) Append(
	_ storage.SeriesRef, ls labels.Labels, _, t int64, v float64,
	h *histogram.Histogram, fh *histogram.FloatHistogram, _ storage.AOptions,
) (storage.SeriesRef, error) {
	return a.collector.Append(0, ls, point{t: t, v: v, h: h, fh: fh})
}

func (a *ruleAppender) Commit() error {
	if len(a.request.Timeseries) == 0 {
		return nil
	}
	plain, err := a.request.Marshal()
	if err != nil {
		return err
	}

	// Results take the path of any write, and so are logged and limited. They are not replicated, since every
	// evaluator computes the same ones, and only the first evaluator forwards them to external systems.
	b := getBuffer()
	defer a.in.buffers.release(b)
	b.sender = a.sender
	b.scope = push.ScopeReplica

	// The empty URL stands for this store.
	if all := a.in.cfg.Topology().RuleStores; len(all) > 0 && all[0] == "" {
		b.scope = push.ScopePrimary
	}
	count, err := a.in.ingest(b, plain, snappy.Encode(nil, plain), false)

	// The store may already have a result for this timestamp, for example one copied from another evaluator. That
	// must not mark the rule as failed, whereas an exceeded series limit must.
	if writeStatus(err) == http.StatusBadRequest && !count.limited {
		a.in.log.Debug("rule results rejected; assuming they are duplicates", zap.Error(err))
		return nil
	}
	return err
}

// ruleGroup, rule and activeAlert mirror the response types of the Prometheus API.
type ruleGroup struct {
	Name           string    `json:"name"`
	File           string    `json:"file"`
	Interval       float64   `json:"interval"` // all durations are in seconds
	Limit          int       `json:"limit"`
	Rules          []rule    `json:"rules"`
	EvaluationTime float64   `json:"evaluationTime"`
	LastEvaluation time.Time `json:"lastEvaluation"`
}

type rule struct {
	State          string         `json:"state,omitempty"`
	Name           string         `json:"name"`
	Query          string         `json:"query"`
	Duration       *float64       `json:"duration,omitempty"`
	KeepFiringFor  *float64       `json:"keepFiringFor,omitempty"`
	Labels         labels.Labels  `json:"labels"`
	Annotations    *labels.Labels `json:"annotations,omitempty"`
	Alerts         []activeAlert  `json:"alerts,omitzero"`
	Health         string         `json:"health"`
	LastError      string         `json:"lastError,omitempty"`
	EvaluationTime float64        `json:"evaluationTime"`
	LastEvaluation time.Time      `json:"lastEvaluation"`
	Type           string         `json:"type"`
}

type activeAlert struct {
	Labels      labels.Labels `json:"labels"`
	Annotations labels.Labels `json:"annotations"`
	State       string        `json:"state"`
	ActiveAt    time.Time     `json:"activeAt"`
	Value       string        `json:"value"`
}

func activeAlerts(r *rules.AlertingRule) []activeAlert {
	all := []activeAlert{}
	for _, a := range r.ActiveAlerts() {
		value := strconv.FormatFloat(a.Value, 'e', -1, 64)
		all = append(all, activeAlert{a.Labels, a.Annotations, a.State.String(), a.ActiveAt, value})
	}
	return all
}

func describeRule(r rules.Rule) rule {
	d := rule{
		Name: r.Name(), Query: r.Query().String(), Labels: r.Labels(), Health: string(r.Health()), Type: "recording",
		EvaluationTime: r.GetEvaluationDuration().Seconds(), LastEvaluation: r.GetEvaluationTimestamp(),
	}
	if err := r.LastError(); err != nil {
		d.LastError = err.Error()
	}
	if a, ok := r.(*rules.AlertingRule); ok {
		hold := a.HoldDuration().Seconds()
		keep := a.KeepFiringFor().Seconds()
		notes := a.Annotations()
		d.Type = "alerting"
		d.State = a.State().String()
		d.Alerts = activeAlerts(a)
		d.Duration = &hold
		d.KeepFiringFor = &keep
		d.Annotations = &notes
	}
	return d
}

// ruleGroups returns the rules and their evaluation state.
func (ru *ruler) ruleGroups(r *http.Request) (*apiResult, error) {
	kind := r.FormValue("type")
	if kind != "" && kind != "alert" && kind != "record" {
		return nil, badParam("type", fmt.Errorf("not supported value %q", kind))
	}

	// Every store has the rules loaded, but only an evaluator knows their health and their alerts.
	if rep, err := ru.proxyToEvaluator(r, "rules"); rep != nil || err != nil {
		return rep, err
	}

	// The filters are those of Prometheus. An absent one matches everything, a group without matching rules is left
	// out, and no groups at all must encode as [] rather than null.
	wanted := func(param, name string) bool { return len(r.Form[param]) == 0 || slices.Contains(r.Form[param], name) }
	groups := []ruleGroup{}
	for _, g := range ru.manager.RuleGroups() {
		group := ruleGroup{
			Name: g.Name(), File: g.File(), Interval: g.Interval().Seconds(), Limit: g.Limit(),
			EvaluationTime: g.GetEvaluationTime().Seconds(), LastEvaluation: g.GetLastEvaluation(),
		}
		for _, one := range g.Rules() {
			d := describeRule(one)
			if wanted("rule_name[]", d.Name) && strings.HasPrefix(d.Type, kind) { // "alerting" or "recording"
				group.Rules = append(group.Rules, d)
			}
		}
		if len(group.Rules) > 0 && wanted("rule_group[]", g.Name()) && wanted("file[]", g.File()) {
			groups = append(groups, group)
		}
	}
	return &apiResult{data: map[string]any{"groups": groups}}, nil
}

// alerts returns the pending and firing alerts.
func (ru *ruler) alerts(r *http.Request) (*apiResult, error) {
	if rep, err := ru.proxyToEvaluator(r, "alerts"); rep != nil || err != nil {
		return rep, err
	}
	all := []activeAlert{}
	for _, rule := range ru.manager.AlertingRules() {
		all = append(all, activeAlerts(rule)...)
	}
	return &apiResult{data: map[string]any{"alerts": all}}, nil
}

// proxyToEvaluator forwards r to a store that evaluates rules. It returns nil, nil if r should be
// served locally.
func (ru *ruler) proxyToEvaluator(r *http.Request, path string) (*apiResult, error) {
	stores := ru.cfg.Topology().RuleStores
	if slices.Contains(stores, "") || isLocal(r) {
		return nil, nil
	}
	err := errors.New("no store evaluates the rules")
	for _, addr := range stores {
		var data json.RawMessage
		if err = ru.newPeer(addr).get(r.Context(), path, r.Form, &data); err == nil {
			return &apiResult{data: data}, nil
		}
	}
	return nil, unavailable(err)
}
