package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// tally is what was counted of something so far.
type tally struct {
	requests, in, out, failed uint64
	msecs                     float64
}

// row is what something did between two readings, by second.
type row struct {
	Name     string  `json:"name"`
	Requests float64 `json:"requests_per_sec"`
	Failed   float64 `json:"failed_per_sec"`
	In       float64 `json:"in_bytes_per_sec"`
	Out      float64 `json:"out_bytes_per_sec"`
	Mean     float64 `json:"mean_ms"`
	Busy     float64 `json:"busy_ms_per_sec"` // time of all requests
}

var columns = []string{"NAME", "REQ/S", "FAILED/S", "IN/S", "OUT/S", "MEAN", "TIME/S"}

// source is where the numbers of a table are.
type source int

const (
	fromZones  source = iota
	fromLeader        // its zones, to which clients tell what they did with all nodes
	fromMetrics
)

// views are the tables. Each adds what a node counted.
var views = []struct {
	name string
	from source
	of   func(s *reading, add func(name string, c tally))
}{
	{"nodes", fromZones, func(s *reading, add func(string, tally)) {
		for name, z := range s.ServerZones {
			if name != zones.Sum && name != zones.Fuse { // the latter is the work of all
				add(s.HostName, counted(z.Requests, z.In, z.Out, z.RequestTotal, z.Responses))
			}
		}
	}},
	{"peers", fromZones, func(s *reading, add func(string, tally)) {
		for group, peers := range s.UpstreamZones {
			for _, p := range peers {
				add(cmp.Or(p.Node, p.Server)+" ("+group+")", counted(p.Requests, p.In, p.Out, p.ResponseTotal, p.Responses))
			}
		}
	}},
	{"clients", fromZones, filter("client")},
	{"users", fromLeader, filter("user")},
	{"jobs", fromLeader, filter("job")},
	{"directories", fromLeader, filter("directory")},
	{"caches", fromZones, func(s *reading, add func(string, tally)) {
		for name, c := range s.CacheZones {
			for status, n := range c.Responses {
				add(name+" "+status, tally{requests: n})
			}
		}
	}},
	{"methods", fromMetrics, func(s *reading, add func(string, tally)) {
		s.tallies("method", add, "benchfs_rpc_requests_total", "benchfs_rpc_request_seconds")
	}},
	{"disks", fromMetrics, func(s *reading, add func(string, tally)) {
		const p = "benchfs_chunkstore_"
		s.tallies("dir", func(dir string, c tally) { add(s.HostName+":"+dir, c) }, p+"operations_total", p+"operation_seconds", p+"write_bytes_total", p+"read_bytes_total")
	}},
}

func viewNames() (names []string) {
	for _, v := range views {
		names = append(names, v.name)
	}
	return names
}

func filter(group string) func(*reading, func(string, tally)) {
	return func(s *reading, add func(string, tally)) {
		for name, z := range s.FilterZones[group] {
			add(name, counted(z.Requests, z.In, z.Out, z.RequestTotal, z.Responses))
		}
	}
}

func counted(requests, in, out uint64, msecs float64, responses map[string]uint64) tally {
	return tally{requests, in, out, responses["denied"] + responses["broken"] + responses["timeout"], msecs}
}

func metricsOf(ctx context.Context, addr string) (map[string]*dto.MetricFamily, error) {
	body, err := ask(ctx, []string{addr}, "/metrics")
	if err != nil {
		return nil, err
	}
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(bytes.NewReader(body))
	if err != nil {
		return nil, fmt.Errorf("metrics of %s: %w", addr, err)
	}
	return families, nil
}

// failures are the codes of methods and of disks that count as such.
var failures = []string{"broken", "unavailable", "unknown", "eacces", "eperm", "eio", "corrupt", "no_space", "failed", "error"}

// tallies adds up metrics by a label. The families are those of requests, their time, bytes in and bytes out.
func (s *reading) tallies(by string, add func(string, tally), families ...string) {
	for i, family := range families {
		for _, m := range s.metrics[family].GetMetric() {
			labels := map[string]string{}
			for _, l := range m.Label {
				labels[l.GetName()] = l.GetValue()
			}
			n := uint64(m.Counter.GetValue())
			t := []tally{{requests: n}, {msecs: 1000 * m.Histogram.GetSampleSum()}, {in: n}, {out: n}}[i]
			if slices.Contains(failures, labels["code"]) {
				t.failed = t.requests
			}
			add(labels[by], t)
		}
	}
}

// sum returns what a node has counted for the table at hand.
func (v *top) sum(s *reading) map[string]tally {
	all := map[string]tally{}
	views[v.view].of(s, func(name string, c tally) {
		s := all[name]
		all[name] = tally{s.requests + c.requests, s.in + c.in, s.out + c.out, s.failed + c.failed, s.msecs + c.msecs}
	})
	return all
}

// addRates adds what one node has counted between two of its readings.
func (v *top) addRates(to map[string]row, before, now *reading) {
	seconds := max(float64(now.NowMsec-before.NowMsec)/1000, 0.001)
	rate := func(now, old uint64) float64 { return float64(now-min(old, now)) / seconds }
	old := v.sum(before)
	for name, c := range v.sum(now) {
		o, r := old[name], to[name]
		if c.requests < o.requests {
			o = tally{} // it was reset
		}
		r.Requests, r.Failed = r.Requests+rate(c.requests, o.requests), r.Failed+rate(c.failed, o.failed)
		r.In, r.Out, r.Busy = r.In+rate(c.in, o.in), r.Out+rate(c.out, o.out), r.Busy+(c.msecs-o.msecs)/seconds
		to[name] = r
	}
}

// rows returns what happened between two looks, in the order that the user wants.
func (v *top) rows(before, now []reading) []row {
	all, rows := map[string]row{}, []row{}
	for _, s := range now {
		// Only the same process can be compared with itself.
		i := slices.IndexFunc(before, func(o reading) bool {
			return o.HostName == s.HostName && o.err == nil && o.LoadMsec == s.LoadMsec && (o.metrics != nil || s.metrics == nil)
		})
		switch {
		case v.node != "" && s.HostName != v.node && views[v.view].from != fromLeader:
		case s.err != nil && v.view == 0:
			all[s.HostName+" (no answer)"] = row{}
		case s.err == nil && i >= 0:
			v.addRates(all, &before[i], &s)
		}
	}
	for name, r := range all {
		if r.Name = name; r.Requests > 0 {
			r.Mean = r.Busy / r.Requests
		}
		rows = append(rows, r)
	}
	slices.SortFunc(rows, func(a, b row) int {
		order := cmp.Or(v.compare(&b, &a), cmp.Compare(b.Requests, a.Requests), cmp.Compare(a.Name, b.Name))
		if v.upwards {
			return -order
		}
		return order
	})
	return rows
}

// compare compares the column that rows are sorted by.
func (v *top) compare(a, b *row) int {
	values := func(r *row) []float64 { return []float64{r.Requests, r.Failed, r.In, r.Out, r.Mean, r.Busy} }
	i := len(columns) - 2 - v.by
	if i < 0 {
		return cmp.Compare(b.Name, a.Name)
	}
	return cmp.Compare(values(a)[i], values(b)[i])
}

func (v *top) table(rows []row) *table {
	t := &table{right: "lrrrrrr"}
	t.add(columns...)
	for _, r := range rows {
		t.add(v.printable(r.Name), fmt.Sprintf("%.0f", r.Requests), fmt.Sprintf("%.0f", r.Failed), human(int64(r.In)), human(int64(r.Out)),
			fmt.Sprint(time.Duration(r.Mean*1e6).Round(time.Microsecond)), fmt.Sprint(time.Duration(r.Busy*1e6).Round(10*time.Microsecond)))
	}
	return t
}
