// Package jobmetrics sends to the metrics store what only a user's process knows: which sources and destinations there
// are, and how far each has got. No node collects metrics from such a process.
package jobmetrics

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/internal/volume"
)

// Interval is the time between samples. It equals the web UI's time between refreshes.
const Interval = 5 * time.Second

// Batch has samples in Prometheus' text format.
type Batch struct{ text []byte }

var labelEscaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`)

// Add appends a sample of benchfs_job_NAME. labels alternates between names and values, which may have any bytes.
func (b *Batch) Add(name string, value any, labels ...string) {
	var pairs []string
	for i := 0; i < len(labels); i += 2 {
		pairs = append(pairs, labels[i]+`="`+labelEscaper.Replace(strings.ToValidUTF8(labels[i+1], "\uFFFD"))+`"`)
	}
	b.text = fmt.Appendf(b.text, "benchfs_job_%s{%s} %v\n", name, strings.Join(pairs, ","), value)
}

// Push sends what collect adds, through any node, at each [Interval] until ctx ends. A lost batch is not sent again.
func Push(ctx context.Context, fsys *client.FS, credentials *auth.Credentials, collect func(*Batch)) {
	sender := push.Sender{Client: &http.Client{Transport: push.NewTransport(credentials.TLSConfig())}}
	sender.Client.Timeout = Interval
	defer sender.Client.CloseIdleConnections()
	for via := 0; backoff.Sleep(ctx, Interval); {
		var b Batch
		collect(&b)
		nodes := volume.Unwrap(fsys).Cluster.View().Nodes
		url := credentials.URL(nodes[via%len(nodes)].HTTPAddr) + "/api/v1/import/prometheus"
		if _, err := sender.Send(ctx, push.Message{URL: url, ContentType: "text/plain", Body: b.text}); err != nil {
			via++
		}
	}
}
