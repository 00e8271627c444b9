package store

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/rules"
	"go.uber.org/zap"
)

// sentAlert is an alert as Alertmanager takes it, and as it passes it on to webhooks with what is omitted else.
type sentAlert struct {
	Status      string        `json:"status,omitempty"`
	Labels      labels.Labels `json:"labels"`
	Annotations labels.Labels `json:"annotations"`
	Starts      time.Time     `json:"startsAt"`
	Ends        time.Time     `json:"endsAt"`
	Fingerprint string        `json:"fingerprint,omitempty"`
}

// hook is a message to a webhook.
type hook struct {
	Version  string      `json:"version"`
	Status   string      `json:"status"`
	Receiver string      `json:"receiver"`
	Alerts   []sentAlert `json:"alerts"`
}

// alertTime is how long is tried to deliver alerts. The rules bring up again every minute what goes on, and for 15 minutes what
// has ended, so nothing is kept here.
const alertTime = 30 * time.Second

// alert tells everyone configured of alerts that fire or have ended.
func (s *Store) alert(_ context.Context, _ string, alerts ...*rules.Alert) {
	if len(alerts) == 0 {
		return
	}
	all, message := make([]sentAlert, len(alerts)), hook{Version: "4", Status: "resolved", Receiver: "benchfs"}
	for i, a := range alerts {
		all[i] = sentAlert{Labels: a.Labels, Annotations: a.Annotations, Starts: a.FiredAt, Ends: a.ValidUntil}
		told := all[i]
		told.Status, told.Ends, told.Fingerprint = "firing", time.Time{}, fmt.Sprintf("%016x", a.Labels.Hash())
		if !a.ResolvedAt.IsZero() {
			all[i].Ends, told.Ends, told.Status = a.ResolvedAt, a.ResolvedAt, "resolved"
		} else {
			message.Status = "firing"
		}
		message.Alerts = append(message.Alerts, told)
	}
	for _, to := range s.cfg.Rules.Alertmanagers {
		s.tell(strings.TrimRight(to, "/")+"/api/v2/alerts", all)
	}
	if len(s.cfg.Rules.Webhooks) > 0 {
		s.inside.Go(func() {
			if !s.tellsWebhooks() {
				return
			}
			for _, to := range s.cfg.Rules.Webhooks {
				s.tell(to, message)
			}
		})
	}
}

// tellsWebhooks reports whether this store is the first of those that evaluate the rules and answer. Alertmanagers hear of an alert from
// all and know it again, webhooks would take it for another.
func (s *Store) tellsWebhooks() bool {
	ctx, cancel := context.WithTimeout(s.closing, 5*time.Second)
	defer cancel()
	for _, addr := range s.cfg.Rules.Stores() {
		if addr == "" {
			return true
		}
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, addr+"/api/v1/status/buildinfo", nil)
		if err != nil {
			continue // cannot be: it is asked for data all the time
		}
		if body, err := (&peer{client: s.cfg.Client}).do(req); err == nil {
			body.Close() // it was not read
			return false
		}
	}
	return true
}

// tell posts a message in the background.
func (s *Store) tell(url string, message any) {
	body, err := json.Marshal(message)
	if err != nil {
		s.log.Error("alerts not encoded", zap.Error(err))
		return
	}
	s.inside.Go(func() {
		ctx, cancel := context.WithTimeout(s.closing, alertTime)
		defer cancel()
		for pause := time.Second; ; pause *= 2 {
			err := s.post(ctx, url, body)
			if err == nil {
				return
			}
			select {
			case <-time.After(pause):
			case <-ctx.Done():
				s.log.Warn("alerts not delivered", zap.String("addr", public(url)), zap.Error(err))
				return
			}
		}
	})
}

func (s *Store) post(ctx context.Context, url string, body []byte) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := http.DefaultClient.Do(req) // receivers are no members of the cluster
	if err != nil {
		return err
	}
	defer resp.Body.Close() // it was not read
	if resp.StatusCode/100 != 2 {
		return errors.New(resp.Status)
	}
	return nil
}
