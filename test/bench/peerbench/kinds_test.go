package main

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func drawTasks(seed uint64) map[string]task {
	tasks := map[string]task{}
	for _, s := range drawWorkload(seed, 1).steps {
		if s.row != "" {
			tasks[s.row] = *s.task
		}
	}
	return tasks
}

func TestSeedsDrawEveryDimension(t *testing.T) {
	shapes := map[string]string{}
	for seed := range uint64(50) {
		tasks := drawTasks(seed)
		if !reflect.DeepEqual(tasks, drawTasks(seed)) {
			t.Fatalf("seed %d draws different shapes each time", seed)
		}
		for row, task := range tasks {
			shapes[row] += task.describe() + "\n"
		}
		for _, pair := range twins {
			hashed, numbered := tasks[pair[0]], tasks[pair[1]]
			if strings.Replace(numbered.describe(), "numbered", "hashed", 1) != hashed.describe() ||
				hashed.Seed != numbered.Seed || hashed.Names == numbered.Names {
				t.Errorf("seed %d: %+v and %+v are not twins", seed, hashed, numbered)
			}
		}
	}
	for row, words := range map[string]string{
		"job.model_load":   "3×1 3×8 buffered mmap O_DIRECT shuffled split reopened",
		"job.small_create": "numbered hashed random flat per-rank deep shuffled renamed Python",
	} {
		for word := range strings.FieldsSeq(words) {
			if n := strings.Count(shapes[row], word); n == 0 || n == 50 {
				t.Errorf("%s is %s with %d of 50 seeds", row, word, n)
			}
		}
	}
}

// runInProcess runs the ranks of a task as threads.
func runInProcess(t task, root string) (sum tally, err error) {
	tallies := make([]tally, t.countRanks())
	err = inParallel(len(tallies), func(id int) error {
		r, err := newRank(t, id, root)
		if err != nil {
			return err
		}
		tallies[id], err = r.run()
		return errors.Join(err, r.close())
	})
	for _, one := range tallies {
		sum.add(one)
	}
	return sum, err
}

func TestPlansCoverTheWork(t *testing.T) {
	for seed := range uint64(10) {
		for row, task := range drawTasks(seed) {
			got := 0
			files := map[int]bool{}
			for rank := range task.countRanks() {
				for _, e := range task.plan(rank) {
					got += e.bytes
					files[e.file] = true
				}
			}
			if _, want := task.countWork(); len(files) != task.Files || task.Op != opRemove && got != want {
				t.Errorf("seed %d, %s: %d bytes of %d files for %s", seed, row, got, len(files), task.describe())
			}
		}
	}
}

func TestRanksFindFaults(t *testing.T) {
	base := task{Hosts: []int{0}, Ranks: 2, Access: buffered, RequestBytes: 64 * kib, PieceBytes: 99_000, Count: 3}
	base.fileSet = fileSet{Names: randomNames, Dirs: deepDirs, Files: 2, Owners: 2, MinBytes: mib, MaxBytes: mib}
	replace := func(name, other string) error { return errors.Join(os.Remove(name), os.Link(other, name)) }
	truncate := func(name, _ string) error { return os.Truncate(name, int64(base.PieceBytes)) }
	rename := func(name, _ string) error { return os.Rename(name, name+".tmp") }
	for _, tt := range []struct {
		first, then operation
		access      access
		corrupt     func(name, other string) error
		claim       func(*task)
		want        string
	}{
		{opWrite, opLoad, buffered, nil, nil, "<nil>"},
		{opWrite, opLoad, mapped, nil, nil, "<nil>"},
		{opAppend, opCheckLog, buffered, nil, nil, "<nil>"},
		{opWrite, opRead, buffered, replace, nil, "wrong data"},
		{opWrite, opLoad, mapped, replace, nil, "wrong data"},
		{opWrite, opRead, buffered, truncate, nil, "wrong size"},
		{opWrite, opCheckNames, buffered, rename, nil, "wrong names"},
		{opAppend, opCheckLog, buffered, truncate, nil, "number of lines"},
		{opWrite, opCheckLog, buffered, nil, nil, "wrong line"},
		{opWrite, opLoad, buffered, nil, func(t *task) { t.Ranks = 8 }, "number of bytes"},
		{opWrite, opLoad, buffered, nil, func(t *task) { t.Access = mapped }, "kind of access"},
		{opWrite, opLoad, buffered, nil, func(t *task) { t.Access = direct }, "kind of access"},
		{opWrite, opLoad, mapped, nil, func(t *task) { t.Access = buffered }, "kind of access"},
		{opWrite, opLoad, buffered, nil, func(t *task) { t.RequestBytes = blockBytes }, "size of requests"},
		{opWrite, opLoad, buffered, nil, func(t *task) { t.Reopen = true }, "number of opens"},
		{opWrite, opWrite, buffered, nil, func(t *task) { t.Rename = true }, "number of renames"},
	} {
		root := t.TempDir() + "/"
		task := base
		task.Op = tt.first
		_, err := runInProcess(task, root)
		if tt.corrupt != nil {
			err = errors.Join(err, tt.corrupt(root+task.path(0), root+task.path(1)))
		}
		if err != nil {
			t.Fatal(err)
		}
		task.Op = tt.then
		task.Access = tt.access
		sum, err := runInProcess(task, root)
		if tt.claim != nil {
			tt.claim(&task)
		}
		if err == nil {
			err = task.checkTally(sum)
		}
		if !strings.Contains(fmt.Sprint(err), tt.want) {
			t.Errorf("%s after %s: error %v, want %s", tt.then, tt.first, err, tt.want)
		}
	}
}

const realRows = 24

// Each system runs all rows of a part or none, and each row is in one part.
func TestComparedSystemsDoTheSameWork(t *testing.T) {
	b := &benchmark{options: options{rows: regexp.MustCompile(""), baselineRows: regexp.MustCompile("seq_")}}
	rows := 0
	for _, part := range drawAllRows(1, 1).split() {
		measured := slices.DeleteFunc(slices.Clone(part.steps), func(s step) bool { return s.row == "" })
		rows += len(measured)
		for _, system := range slices.Concat(siteSystems, listBaselines(siteSystems, "old")) {
			run := &trial{b, system, part}
			for _, s := range measured {
				if run.wants(s) != run.wants(measured[0]) {
					t.Errorf("%s runs only one of %s and %s", system.name, s.row, measured[0].row)
				}
			}
		}
	}
	if want := len(drawTasks(1)) + realRows; rows != want {
		t.Errorf("the parts have %d rows, want %d", rows, want)
	}
}

func TestTargets(t *testing.T) {
	r := report{Hosts: siteHosts, Seeds: []uint64{1, 2}}
	r.Systems = []string{"local", "benchfs-1", "moosefs-1", "benchfs-3", "moosefs-3", "benchfs-old-1", "bindfs"}
	r.Failures = []failure{{Rows: []string{"job.epoch_1"}, System: "moosefs-3"}}
	slower := map[string]float64{"job.barrier": 7, "probe.read_8": 1, "probe.create_hashed": 0.3}
	slower["real.cp_a"] = 1
	slower["real.rm_rf"] = 3
	for _, seed := range r.Seeds {
		for _, s := range drawAllRows(seed, 1).steps {
			if s.row == "" {
				continue
			}
			r.addRow(s, seed)
			samples := r.findRow(s.row).Samples
			// MooseFS takes 1 s and 4 s, whose geometric mean is 2 s.
			for i, seconds := range []float64{0.5, 1 + slower[s.row], float64(seed * seed), 1, 1, 3, 0.5} {
				one := sample{Seed: seed, Value: seconds, CPUSeconds: seconds, RankCPUSeconds: 1, Bytes: 512 * mib}
				one.Ops = 1
				samples[r.Systems[i]] = append(samples[r.Systems[i]], one)
			}
		}
	}
	text := regexp.MustCompile(" +").ReplaceAllString(r.formatText(), " ")
	for _, want := range []string{
		"moosefs-1, geometric mean ≥ 1.4 1.70 met", // 12 kinds at 2, and one at 0.25
		"moosefs-1, worst kind ≥ 0.5 0.25 MISSED job.barrier",
		"moosefs-3, geometric mean ≥ 1.4 - not measured",
		"moosefs-1, geometric mean ≥ 1.5 1.83 met", // 21 kinds at 2, one at 1, and one at 0.5
		"worst kind ≥ 0.8 0.50 MISSED real.rm_rf",
		"worst in own tree ≤ 3 4.00 MISSED real.cp_a",
		"create_hashed / numbered 1 ± 0.2 1.30 MISSED",
		"remove_hashed / numbered 1 ± 0.2 1.00 met",
		"read_8 / one rank ≤ 1.5 2.00 MISSED",
		"mmap_8 / one rank ≤ 1.5 1.00 met",
		"seq_remote / old ≤ 0.7 0.50 met 4.00 s per GiB",
		"job.barrier 16.00; 6.00", // the multiples of the local disk
	} {
		if !strings.Contains(text, want) {
			t.Fatalf("no %q in\n%s", want, text)
		}
	}
}
