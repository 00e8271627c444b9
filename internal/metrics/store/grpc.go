package store

import (
	"context"
	"net/http"
	"net/url"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"

	"github.com/benchfs/benchfs/internal/metrics/admission"
	"github.com/benchfs/benchfs/internal/stats/push"
	pb "github.com/benchfs/benchfs/rpc/metricspb"
)

// GRPC returns an HTTP/2 handler for the service in rpc/metricspb, health checks and reflection.
func (s *Store) GRPC() http.Handler {
	g := grpc.NewServer(grpc.MaxRecvMsgSize(s.cfg.MaxRequestBytes + 64)) // allow for the message envelope
	pb.RegisterMetricsServer(g, &grpcAPI{in: s.ingester, queries: s.queries})
	healthpb.RegisterHealthServer(g, &grpcHealth{health.NewServer(), s.Err})
	reflection.Register(g)
	mux := http.NewServeMux()

	// Writes need only the WAL, so unlike the other methods they do not wait for replay.
	mux.Handle("/", s.afterReplay(g))
	mux.Handle(pb.Metrics_Write_FullMethodName, g)
	return s.trackRequests(s.limitBodies(mux))
}

// limitBodies limits the memory of concurrent requests. gRPC buffers a whole message before it calls
// a handler.
func (s *Store) limitBodies(next http.Handler) http.Handler {
	var all atomic.Int64
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var own atomic.Int64
		defer func() { all.Add(-own.Load()) }() // gRPC has stopped reading the body when the handler returns
		r.Body = admission.MeterBody(r.Body, func(n int) error {
			own.Add(int64(n))

			// However small the store's memory, a request of the maximum size must fit beside others.
			if all.Add(int64(n)) > max(s.budget.writes/2, 2*int64(s.cfg.MaxRequestBytes)) {
				return s.rejectWrite("writes", http.StatusServiceUnavailable,
					"too many concurrent requests; see metrics.memory_mb")
			}
			return nil
		})
		next.ServeHTTP(w, r)
	})
}

// grpcHealth reports whether the store accepts writes.
type grpcHealth struct {
	*health.Server
	err func() error
}

func (h *grpcHealth) Check(ctx context.Context, r *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	if h.err() != nil { // permanent until restart
		h.Shutdown()
	}
	return h.Server.Check(ctx, r)
}

// grpcAPI implements the gRPC service on top of the HTTP API's handlers.
type grpcAPI struct {
	pb.UnimplementedMetricsServer
	in      *ingester
	queries *queryAPI
}

// grpcError converts err to a status whose code indicates whether to retry.
func grpcError(err error) error {
	code := codes.Internal
	switch classifyError(err).class {
	case "unavailable":
		// Here this class always means an exceeded limit, HTTP's 429. An unreachable peer yields only a warning.
		code = codes.ResourceExhausted
	case "bad_data", "execution":
		code = codes.InvalidArgument
	case "timeout":
		code = codes.DeadlineExceeded
	case "canceled":
		code = codes.Canceled
	}
	return status.Error(code, err.Error())
}

func grpcWriteError(err error) error {
	if writeStatus(err) == http.StatusServiceUnavailable {
		return status.Error(codes.Unavailable, err.Error())
	}
	return status.Error(codes.InvalidArgument, err.Error())
}

func (g *grpcAPI) Write(_ context.Context, r *pb.WriteRequest) (*pb.WriteResponse, error) {
	b := getBuffer()
	defer g.in.buffers.release(b)
	if err := g.in.buffers.reserve(b, len(r.Request)); err != nil {
		return nil, grpcWriteError(err)
	}
	b.scope = push.ScopeDefault
	count, err := g.in.ingest(b, r.Request, snappy.Encode(nil, r.Request), true)
	if err != nil {
		return nil, grpcWriteError(err)
	}
	return &pb.WriteResponse{
		Samples: uint64(count.samples), Histograms: uint64(count.histograms), Exemplars: uint64(count.exemplars),
	}, nil
}

// form holds HTTP API parameters.
type form url.Values

func (f form) withTime(name string, ms int64) form {
	if ms != 0 {
		f[name] = []string{formatTime(ms)}
	}
	return f
}

func (f form) withLimit(n uint32) form {
	f["limit"] = []string{strconv.Itoa(int(n))}
	return f
}

// callAPI runs an HTTP API handler and passes its result to use. The result is valid only during
// that call.
func callAPI[T any](ctx context.Context, g *grpcAPI, do apiFunc, f form, use func(data T, rep *apiResult)) error {
	ctx, leave, err := g.queries.front.gate.Enter(ctx, admission.Client)
	if err != nil {
		return grpcError(err)
	}
	defer leave()
	rep, err := do((&http.Request{Form: url.Values(f)}).WithContext(ctx))
	if err != nil {
		return grpcError(admission.Explain(ctx, err))
	}
	if rep.close != nil {
		defer rep.close()
	}

	// The message is a second copy of the result, which the engine's estimate does not include.
	if err := admission.Explain(ctx, admission.Charge(ctx, estimateProtoBytes(rep.data))); err != nil {
		return grpcError(err)
	}
	data, _ := rep.data.(T) // nil means an empty result
	use(data, rep)
	return nil
}

// estimateProtoBytes returns the memory of a result as a response message.
func estimateProtoBytes(data any) (bytes int64) {
	if result, ok := data.(queryData); ok {
		data = result.value
	}
	switch all := data.(type) {
	case seriesList:
		for _, ls := range all {
			bytes += estimateMessageBytes(ls)
		}
	case promql.Vector:
		for _, one := range all {
			bytes += estimateMessageBytes(one.Metric) + 10*histogramBytes(nil, one.H)
		}
	case promql.Matrix:
		bytes = int64(all.TotalSamples()) * messageBytes
		for _, one := range all {
			bytes += estimateMessageBytes(one.Metric)
		}
	}
	return bytes
}

func (g *grpcAPI) Query(ctx context.Context, r *pb.QueryRequest) (*pb.QueryResponse, error) {
	f := form{"query": {r.Query}}.withTime("time", r.Time).withLimit(r.Limit)
	return g.runQuery(ctx, g.queries.query, r.Query, f)
}

func (g *grpcAPI) QueryRange(ctx context.Context, r *pb.QueryRangeRequest) (*pb.QueryResponse, error) {
	f := form{"query": {r.Query}, "start": {formatTime(r.Start)}, "end": {formatTime(r.End)}}.withTime("step", r.Step)
	return g.runQuery(ctx, g.queries.queryRange, r.Query, f.withLimit(r.Limit))
}

func (g *grpcAPI) runQuery(ctx context.Context, do apiFunc, query string, f form) (*pb.QueryResponse, error) {
	out := &pb.QueryResponse{}
	return out, callAPI(ctx, g, do, f, func(data queryData, rep *apiResult) {
		out.Warnings, out.Infos = rep.warnings.AsStrings(query, 10, 10)
		switch v := data.value.(type) {
		case promql.Vector:
			for _, one := range v {
				samples := []*pb.Sample{sampleProto(one.T, one.F, one.H)}
				out.Series = append(out.Series, &pb.Series{Labels: labelMap(one.Metric), Samples: samples})
			}
		case promql.Matrix:
			for _, one := range v {
				out.Series = append(out.Series, &pb.Series{Labels: labelMap(one.Metric), Samples: mergeSamples(one)})
			}
		case promql.Scalar:
			out.Series = []*pb.Series{{Samples: []*pb.Sample{{Time: v.T, Value: v.V}}}}
		case promql.String:
			out.Text = v.V
		}
	})
}

// labelMap copies labels, whose strings may point into a memory-mapped block.
func labelMap(ls labels.Labels) map[string]string {
	all := map[string]string{}
	ls.Range(func(l labels.Label) { all[strings.Clone(l.Name)] = strings.Clone(l.Value) })
	return all
}

// mergeSamples returns the floats and histograms of a series in timestamp order.
func mergeSamples(s promql.Series) []*pb.Sample {
	all := make([]*pb.Sample, 0, len(s.Floats)+len(s.Histograms))
	for floats, histograms := s.Floats, s.Histograms; len(floats)+len(histograms) > 0; {
		if len(histograms) == 0 || len(floats) > 0 && floats[0].T < histograms[0].T {
			all = append(all, sampleProto(floats[0].T, floats[0].F, nil))
			floats = floats[1:]
		} else {
			all = append(all, sampleProto(histograms[0].T, 0, histograms[0].H))
			histograms = histograms[1:]
		}
	}
	return all
}

func sampleProto(t int64, v float64, h *histogram.FloatHistogram) *pb.Sample {
	if h == nil {
		return &pb.Sample{Time: t, Value: v}
	}
	out := &pb.Histogram{Count: h.Count, Sum: h.Sum}
	for it := h.AllBucketIterator(); it.Next(); {
		if b := it.At(); b.Count != 0 {
			out.Buckets = append(out.Buckets, &pb.Bucket{Lower: b.Lower, Upper: b.Upper, Count: b.Count})
		}
	}
	return &pb.Sample{Time: t, Histogram: out}
}

func (g *grpcAPI) Series(ctx context.Context, r *pb.SeriesRequest) (*pb.SeriesResponse, error) {
	out := &pb.SeriesResponse{}
	f := form{"match[]": r.Match}.withTime("start", r.Start).withTime("end", r.End).withLimit(r.Limit)
	return out, callAPI(ctx, g, g.queries.series, f, func(found seriesList, rep *apiResult) {
		out.Warnings, _ = rep.warnings.AsStrings("", 10, 0)
		for _, ls := range found {
			out.Series = append(out.Series, &pb.Series{Labels: labelMap(ls)})
		}
	})
}

func (g *grpcAPI) LabelValues(ctx context.Context, r *pb.LabelValuesRequest) (*pb.LabelValuesResponse, error) {
	out := &pb.LabelValuesResponse{}
	values := func(hr *http.Request) (*apiResult, error) {
		hr.SetPathValue("name", r.Name)
		return g.queries.labelValues(hr)
	}
	f := form{"match[]": r.Match}.withTime("start", r.Start).withTime("end", r.End).withLimit(r.Limit)
	return out, callAPI(ctx, g, values, f, func(found []string, rep *apiResult) {
		out.Warnings, _ = rep.warnings.AsStrings("", 10, 0)
		for _, v := range found {
			out.Values = append(out.Values, strings.Clone(v))
		}
	})
}

func (g *grpcAPI) Stats(context.Context, *pb.StatsRequest) (*pb.StatsResponse, error) {
	head := g.queries.tsdb.Head()
	return &pb.StatsResponse{Series: head.NumSeries(), First: head.MinTime(), Last: head.MaxTime()}, nil
}

func (g *grpcAPI) BuildInfo(context.Context, *pb.BuildInfoRequest) (*pb.BuildInfoResponse, error) {
	return &pb.BuildInfoResponse{
		Version: prometheusVersion(), Revision: "benchfs " + g.queries.cfg.Version, GoVersion: runtime.Version(),
	}, nil
}
