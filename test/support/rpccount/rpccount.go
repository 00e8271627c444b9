// Package rpccount reads from the nodes how many requests they have served. Unlike the samples in the metrics store,
// these counts are current.
package rpccount

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/auth"
)

const requestsMetric = "benchfs_rpc_requests_total"

// Job is the nodes of a job.
type Job struct {
	credentials *auth.Credentials
	httpAddrs   []string
}

// FindJob runs on a host, with the environment of the job.
func FindJob() (job Job, _ error) {
	out, err := exec.Command("benchfs", "cluster", "status", "--json").Output()
	var status admin.Status
	if err := errors.Join(err, json.Unmarshal(out, &status)); err != nil {
		return job, fmt.Errorf("get cluster status: %w", err)
	}
	for _, n := range status.Nodes {
		job.httpAddrs = append(job.httpAddrs, n.HTTPAddr)
	}
	job.credentials, err = auth.Open(auth.FromEnv())
	return job, err
}

// Scrape returns the requests that the job's nodes have served, by method.
func (j Job) Scrape() (map[string]float64, error) { return Scrape(j.credentials, j.httpAddrs) }

// PrintJob finds the job and prints its requests as JSON.
func PrintJob() error {
	job, err := FindJob()
	if err != nil {
		return err
	}
	rpcs, err := job.Scrape()
	return errors.Join(err, json.NewEncoder(os.Stdout).Encode(rpcs))
}

// Scrape returns the requests that the nodes have served, by method. credentials may be nil.
func Scrape(credentials *auth.Credentials, httpAddrs []string) (map[string]float64, error) {
	return Job{credentials, httpAddrs}.ScrapeCounter(requestsMetric, "method")
}

// ScrapeCounter sums any counter of the nodes by the values of a label. Series without that label are under "".
func (j Job) ScrapeCounter(name, label string) (map[string]float64, error) {
	sums, _, err := j.scrapeNodes(name, label)
	return sums, err
}

// ScrapeWithRaftIndex is like [Job.Scrape], but also returns the index of the last entry in any node's Raft log.
func (j Job) ScrapeWithRaftIndex() (rpcs map[string]float64, raftIndex float64, _ error) {
	return j.scrapeNodes(requestsMetric, "method")
}

func (j Job) scrapeNodes(name, label string) (sums map[string]float64, raftIndex float64, _ error) {
	via := &http.Transport{TLSClientConfig: j.credentials.TLSConfig(), DisableKeepAlives: true}
	client := &http.Client{Transport: via, Timeout: time.Minute}
	sums = map[string]float64{}
	for _, addr := range j.httpAddrs {
		index, err := scrapeNode(sums, client, j.credentials.URL(addr)+"/metrics", name, label)
		if err != nil {
			return nil, 0, fmt.Errorf("scrape %s: %w", addr, err)
		}
		raftIndex = max(raftIndex, index)
	}
	return sums, raftIndex, nil
}

// scrapeNode adds a node's counter to sums.
func scrapeNode(sums map[string]float64, client *http.Client, url, name, label string) (raftIndex float64, _ error) {
	resp, err := client.Get(url)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(resp.Body)
	if err != nil {
		return 0, err
	}
	for _, m := range families[name].GetMetric() {
		value := ""
		for _, pair := range m.GetLabel() {
			if pair.GetName() == label {
				value = pair.GetValue()
			}
		}
		sums[value] += m.GetCounter().GetValue()
	}
	for _, m := range families["benchfs_metadata_raft_index"].GetMetric() {
		raftIndex = m.GetGauge().GetValue()
	}
	return raftIndex, nil
}
