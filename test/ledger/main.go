// Command ledger prints the failed runs and the totals of the campaign reports given as arguments.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/benchfs/benchfs/test/chaos"
)

func main() {
	sums := map[bool]map[string]int{false: {}, true: {}} // keyed by Report.Simulated
	for _, name := range os.Args[1:] {
		var f chaos.Report
		text, err := os.ReadFile(name)
		if err == nil {
			err = json.Unmarshal(text, &f)
		}
		if err != nil {
			log.Fatalf("%s: %v", name, err)
		}
		if f.Failed {
			fmt.Printf("failed: %s, commit %s, %d violations\n", filepath.Base(name), f.Commit, f.Violations)
		}
		add(sums[f.Simulated], &f)
	}
	names := maps.Clone(sums[false])
	maps.Copy(names, sums[true])
	fmt.Printf("%10s %10s\n", "real", "simulated")
	for _, name := range slices.Sorted(maps.Keys(names)) {
		fmt.Printf("%10d %10d  %s\n", sums[false][name], sums[true][name], name)
	}
}

func add(sum map[string]int, f *chaos.Report) {
	for name, n := range map[string]int{
		"operations": f.Operations, "operations with unknown outcome": f.Unknown, "histories": f.Histories, "replicas compared": f.Compared,
		"corrupt replicas detected": int(f.Corrupt), "processes killed": f.Killed, "seconds": f.Seconds, "violations": f.Violations,
		"runs": 1, "placement group splits": f.Splits, "operations on shared files": f.SharedOps, "operations on shared files, failed": f.SharedErrors,
	} {
		sum[name] += n
	}
	if f.Failed {
		sum["runs, failed"]++
	}
	if f.Mounts {
		sum["seconds, through mounts"] += f.Seconds
	}
	for name, n := range f.Findings {
		sum["violations, "+name] += n
	}
	for name, n := range f.Faults {
		sum["faults"] += n
		sum["faults, "+name] += n
	}
	const gap = "longest leader failover, ms"
	for _, ms := range f.FailoverMs {
		sum[gap] = max(sum[gap], int(ms))
	}
}
