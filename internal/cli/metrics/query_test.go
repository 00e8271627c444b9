package metrics

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/stats/push"
)

// startFakeStore starts a server that returns a fixed response and records the last request.
func startFakeStore(t *testing.T, code int, body string) (addr string, request *http.Request) {
	t.Helper()
	request = new(http.Request)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		*request = *r
		w.WriteHeader(code)
		fmt.Fprint(w, body)
	}))
	t.Cleanup(s.Close)
	return s.Listener.Addr().String(), request
}

func TestQueryTable(t *testing.T) {
	for _, row := range []struct{ result, want string }{
		{
			`{"resultType":"vector","result":[{"metric":{"node":"node0","code":"ok"},"value":[1,"12"]},` +
				`{"metric":{"node":"n1","zone":"a"},"value":[1,"+Inf"]}]}`,
			"code node  zone value\nok   node0         12\n     n1    a     +Inf\n",
		},
		{`{"resultType":"vector","result":[{"metric":{},"value":[1.5,"3"]}]}`, "3\n"},
		{`{"resultType":"scalar","result":[1.5,"42"]}`, "42\n"},
		{`{"resultType":"string","result":[1.5,"text"]}`, "text\n"},
		{
			`{"resultType":"matrix","result":[{"metric":{"__name__":"up"},"values":[[1,"1"],[2.5,"0"]]}]}`,
			"__name__     value\nup       1@1 0@2.5\n",
		},
		{`{"resultType":"vector","result":[]}`, ""},
	} {
		addr, request := startFakeStore(t, 200, `{"status":"success","data":`+row.result+`}`)
		got, errs, code := benchfs("query", "--http", addr, `sum({a="b"})`)
		if got != row.want || code != 0 {
			t.Errorf("%s: exit %d %s\n%s\nwant\n%s", row.result, code, errs, got, row.want)
		}
		if q := request.FormValue("query"); request.URL.Path != "/api/v1/query" || q != `sum({a="b"})` {
			t.Errorf("unexpected request: path %s, query %s", request.URL.Path, q)
		}
	}
}

func TestQueryPlot(t *testing.T) {
	now := time.Now().Unix()
	addr, request := startFakeStore(t, 200, fmt.Sprintf(
		`{"data":{"resultType":"matrix","result":[{"metric":{"node":"node0"},"values":[[%d,"0"],[%d,"100"],[%d,`+
			`"NaN"]]}]}}`, now-600, now-300, now))
	got, errs, code := benchfs("query", "up", "--http", "http://"+addr+"/", "--range", "15m", "--step", "15s")
	if code != 0 || !strings.Contains(got, `{node="node0"}`) || !strings.Contains(got, "100.00") ||
		strings.Contains(got, "\x1b") {
		t.Errorf("exit %d %s\n%s", code, errs, got)
	}
	if request.URL.Path != "/api/v1/query_range" || request.FormValue("step") != "15" {
		t.Errorf("unexpected request %s", request.URL)
	}
	for _, args := range []string{
		"--step 1s", "--range 0s", "--range x", "--range 10d --step 1s", "--range 1m --step -1s",
	} {
		if _, _, code := benchfs(append([]string{"query", "up", "--http", addr},
			strings.Fields(args)...)...); code != app.ExitUsage {
			t.Errorf("%s: exit %d", args, code)
		}
	}
}

func TestQueryErrors(t *testing.T) {
	for body, want := range map[string]string{
		`{"status":"error","errorType":"bad_data","error":"1:3: parse error"}`: "benchfs: 1:3: parse error\n",
		`no JSON`: " returned 400 Bad Request\n",
	} {
		addr, _ := startFakeStore(t, 400, body)
		if out, errs, code := benchfs("query", "--http", addr, "a+"); code != 1 || out != "" ||
			!strings.HasSuffix(errs, want) {
			t.Errorf("exit %d %s%s", code, out, errs)
		}
	}
	addr, _ := startFakeStore(t, 200, `{"data":{"resultType":"vector","result":[{"value":1}]}}`)
	if _, errs, code := benchfs("query", "--http", addr, "a"); code != 1 {
		t.Errorf("malformed response: exit %d %s", code, errs)
	}
}

// A query that may have crashed a server must not be sent again, to that server or another.
func TestQueryIsNotRetried(t *testing.T) {
	tests := []struct {
		name string
		fail func(http.ResponseWriter)
		want string
	}{
		{"crash before response", func(http.ResponseWriter) { panic(http.ErrAbortHandler) }, "was not retried"},
		{"truncated response", func(w http.ResponseWriter) {
			w.Header().Set("Content-Length", "100")
		}, "read response from"},
		{"crash behind proxy", func(w http.ResponseWriter) { w.WriteHeader(http.StatusBadGateway) }, "502 Bad Gateway"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var queries atomic.Int32
			handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/query" {
					queries.Add(1)
					tt.fail(w)
				}
			})
			first, second := httptest.NewServer(handler), httptest.NewServer(handler)
			defer first.Close()
			defer second.Close()

			// Leave an idle connection in the pool, which would enable net/http's own retry.
			resp, err := first.Client().Get(first.URL)
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()

			_, err = getAtMostOnce(t.Context(), first.Client(), []string{first.URL + "/query", second.URL + "/query"})
			if err == nil || !strings.Contains(app.FormatError(err), tt.want) {
				t.Errorf("error = %v, want a message containing %q", err, tt.want)
			}
			if n := queries.Load(); n != 1 {
				t.Errorf("servers received the query %d times, want 1", n)
			}
		})
	}
}

func TestQuerySkipsUnreachableNode(t *testing.T) {
	addr, _ := startFakeStore(t, http.StatusOK, "result")
	a := new(app.App)
	body, err := GetFromNodes(t.Context(), a, []string{"127.0.0.1:0", addr}, "/query")
	if err != nil || string(body) != "result" {
		t.Errorf("getFromNodes = %q, %v, want the second node's response", body, err)
	}
}

func TestQueryWaitsForStartingStore(t *testing.T) {
	var requests atomic.Int64
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if requests.Add(1) < 3 {
			w.Header().Set(push.UndeliveredHeader, "true")
			http.Error(w, "no metrics store is reachable", http.StatusServiceUnavailable)
		}
	}))
	defer server.Close()
	query := func() ([]byte, error) { return getAtMostOnce(t.Context(), server.Client(), []string{server.URL}) }
	if _, err := awaitStore(t.Context(), query); err != nil || requests.Load() != 3 {
		t.Errorf("%v after %d requests, want success after 3", err, requests.Load())
	}
}
