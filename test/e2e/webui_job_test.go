package e2e

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"
)

// awaitRow waits until a table has a row with these cells.
func (b *browser) awaitRow(id string, want tableRow) {
	b.t.Helper()
	b.awaitRefreshed(fmt.Sprint(want, " in ", id), func() bool {
		rows, _ := b.table(id)
		for _, row := range rows {
			matches := true
			for title, value := range want {
				matches = matches && row[title] == value
			}
			if matches {
				return true
			}
		}
		return false
	})
}

func TestWebUIOfJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	sh(t, j.dir, `mkdir 'b"ad' out; head -c 3000000 /dev/zero | tee 'b"ad/f' in/a in/b out/old >out/removed`)
	start := time.Now()
	j.startScript("BENCHFS_METRICS_LOCAL_HTTP=true",
		`--attach in:/data --attach 'b"ad:/bad' --attach-fill /data --drain out:/out --drain logs:/logs`, `
		ls -l bad; echo more >>"$H/b\"ad/f"; cat bad/f >/dev/null || :
		rm out/removed; head -c 1000000 data/a >out/new; echo line >logs/log; benchfs drain wait
		await "[ -e $H/end ]"`)
	defer j.wait(0)
	defer sh(t, j.dir, "touch end")
	j.awaitOutput("mounted at")
	addr := regexp.MustCompile(`localhost:\d+`).FindString(j.read("log"))
	b := (&Cluster{HTTP: []string{addr}}).openWebUI(t, 0)
	b.click("nav", "Attach and drain")

	b.awaitRow("sources", tableRow{
		"Directory": "/data", "Source": j.dir + "/in", "Files": 2.0, "Size": 6e6, "Progress": "100 %", "Errors": 0.0,
	})
	b.awaitRow("sources", tableRow{"Source": j.dir + `/b"ad`, "Progress": "on demand"})
	b.awaitText("#sources tbody", "unknown")
	b.awaitText("#sources", "ad/f': changed")
	if rows, _ := b.table("sources"); rows[0]["Errors"] == 0.0 {
		t.Errorf("no errors are counted: %v", rows[0])
	}
	b.awaitRow("destinations", tableRow{"Destination": j.dir + "/out", "Size": 4e6, "Released": 3e6, "Errors": 0.0})
	b.awaitRow("destinations", tableRow{"Directory": "/logs", "Size": 5.0, "Released": 0.0, "Left in round": 0.0})

	// A range has at least 10 s, and its ends are rounded.
	b.awaitRefreshed("the job's time range", func() bool {
		from := evaluate[int64](b, `Number(new URL(performance.getEntriesByType('resource')
			.findLast((e) => e.name.includes('query_range')).name).searchParams.get('start'))`)
		return from >= start.Unix()-15 && evaluate[string](b, `document.querySelector('#time select').value`) == "job"
	})
	b.awaitPlots(3)
	b.capture("job-staging")
}

// The samples are as far apart as a node's. The fetches have ended 35 s ago, which leaves 10 s of the promised 45 s for
// the page's refresh, while the drain continues.
func TestWebUIRatesEndWithTheTraffic(t *testing.T) {
	t.Parallel()
	c := Up(t, 1, "BENCHFS_METRICS_PUSH_INTERVAL=0s")
	b := c.openWebUI(t, 0)
	var text strings.Builder
	now := time.Now().Unix()
	for at := now - 306; at < now+120; at += 10 {
		fmt.Fprintf(&text, "benchfs_attach_fetched_bytes_total %d %d000\n", 500*min(at, now-35), at)
		fmt.Fprintf(&text, "benchfs_job_drain_copied_bytes_total %d %d000\n", 500*at, at)
	}
	c.importMetrics(t, text.String())

	for _, seconds := range []int{6 * 3600, 900} {
		b.open(fmt.Sprint("page=staging&over=", seconds))
		var legend string
		b.await("the drain's rate", func() bool {
			legend = evaluate[string](b,
				`document.querySelector('[aria-label^=Transfers] .u-legend')?.textContent ?? ''`)
			return strings.Contains(legend, "drain500 B/s")
		})
		if !strings.Contains(legend, "fetch0 B/s") {
			t.Errorf("over %d s, the legend is %q", seconds, legend)
		}
	}
}
