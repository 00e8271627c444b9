package jobreport

import (
	"encoding/json"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

var start = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// makeProfile returns the profile of a mount that was in use for 100 s, after applying edit.
func makeProfile(t testing.TB, edit func(*ioprofile.Profile)) []byte {
	t.Helper()
	name := filepath.Join(t.TempDir(), "profile")
	if err := ioprofile.New(ioprofile.Config{File: name}).Save(); err != nil {
		t.Fatal(err)
	}
	data, _ := os.ReadFile(name)
	p, err := ioprofile.Parse(data)
	if err != nil {
		t.Fatal(err)
	}
	p.Final, p.Start, p.End, p.Step = true, start, start.Add(100*time.Second), time.Second
	edit(p)
	data, err = json.Marshal(p)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func build(t *testing.T, job Job) (r *Report, text, page string) {
	t.Helper()
	r, err := Build(t.Context(), nil, job)
	if err != nil {
		t.Fatal(err)
	}
	var a, b strings.Builder
	if err := r.WriteText(&a); err != nil {
		t.Fatal(err)
	}
	if err := r.WriteHTML(&b); err != nil {
		t.Fatal(err)
	}
	return r, a.String(), b.String()
}

func TestSlowDisks(t *testing.T) {
	ops := func(count, size int64, p25, p50 Seconds) DiskOps {
		return DiskOps{Count: count, Bytes: count * size, Time: Seconds(count) * p50, P25: p25, P50: p50}
	}
	fast := ops(100, 4096, 0.001, 0.001)
	for _, tt := range []struct {
		name        string
		disk, other DiskOps
		want        bool
	}{
		{"slow", ops(100, 4096, 0.02, 0.03), fast, true},
		{"slow with small requests", ops(100, 10, 0.02, 0.03), fast, true},
		{"larger requests", ops(100, 4<<20, 0.02, 0.03), fast, false},
		{
			"the other also has a log", ops(30, 4<<20, 0.01, 0.01),
			DiskOps{Count: 200, Bytes: 30 * 4 << 20, Time: 0.32, P25: 1e-4, P50: 1e-4},
			false,
		},
		{"stalls", ops(100, 4096, 0.001, 0.1), fast, false},
		{"few requests", ops(3, 4096, 1, 1), fast, false},
		{"slower, but fast", ops(100, 4096, 0.001, 0.001), ops(100, 4096, 1e-5, 1e-5), false},
		{"all slow", ops(100, 4096, 0.1, 0.1), ops(100, 4096, 0.05, 0.05), false},
		{"others idle", ops(100, 4096, 1, 1), DiskOps{}, false},
	} {
		for op, disks := range map[string][]Disk{
			"write": {{Node: "a", Write: tt.other}, {Node: "b", Write: tt.disk}},
			"read":  {{Node: "a", Read: tt.other}, {Node: "b", Read: tt.disk}},
			"sync":  {{Node: "a", Sync: tt.other}, {Node: "b", Sync: tt.disk}},
		} {
			markSlowDisks(disks)
			if got := disks[0].Slow != ""; got != tt.want || disks[1].Slow != "" || got && disks[0].Node != "b" {
				t.Errorf("%s, %s: %+v, want b slow: %v", tt.name, op, disks, tt.want)
			}
		}
	}
}

func TestStragglers(t *testing.T) {
	profile := func(waiting time.Duration, bytes int64) []byte {
		return makeProfile(t, func(p *ioprofile.Profile) { p.Waiting, p.Total.ReadBytes = waiting*time.Second, bytes })
	}
	r, text, _ := build(t, Job{Profiles: map[string][]byte{
		"a": profile(10, 1e9), "b": profile(9, 1e9), "c": profile(8, 1e9), "d": profile(15, 1e9), "e": profile(8, 1e9),
		"busy": profile(40, 4e9), "slow": profile(50, 1e9),
	}})
	for i, want := range []string{"requests took longer", "moved more data", ""} {
		if got := r.Nodes[i].Straggler; !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("node %s: %q, want %q", r.Nodes[i].Name, got, want)
		}
	}
	if !strings.Contains(text, "slow waited 40 s longer") {
		t.Errorf("summary:\n%s", text)
	}
}

func TestTimelinesAreAligned(t *testing.T) {
	profile := func(delay, step time.Duration) []byte {
		return makeProfile(t, func(p *ioprofile.Profile) {
			p.Start, p.End, p.Step, p.Total.WriteBytes = start.Add(delay), start.Add(delay+2*step), step, 1200
			p.Timeline = []ioprofile.Sample{{}, {WriteBytes: 1200}}
		})
	}
	r, text, _ := build(t, Job{Start: start, End: start.Add(maxIntervals * time.Second), Profiles: map[string][]byte{
		"coarse": profile(0, 3*time.Second),
		"fine":   profile(5*time.Second, time.Second/4),
		"skewed": profile(time.Hour, time.Second),
	}})
	for i, got := range r.Timeline.Write {
		if want := map[int]float64{3: 400, 4: 400, 5: 1600}[i]; math.Abs(got-want) > 0.01 {
			t.Errorf("%v bytes in second %d, want %v", got, i, want)
		}
	}
	if !strings.Contains(text, "charts lack I/O of skewed that") {
		t.Errorf("summary:\n%s", text)
	}
}

func TestUnusableProfiles(t *testing.T) {
	profiles := map[string][]byte{"dead": nil, "newer": []byte(`{"Format":"benchfs I/O profile 99"}`)}
	if _, err := Build(t.Context(), nil, Job{Profiles: profiles}); err == nil ||
		!strings.Contains(err.Error(), "newer: unsupported") {
		t.Errorf("Build without a usable profile: %v", err)
	}
	profiles["idle"] = makeProfile(t, func(p *ioprofile.Profile) {
		p.Start, p.End, p.Final = time.Time{}, time.Time{}, false
	})
	_, text, page := build(t, Job{Profiles: profiles, Command: []string{"sh", "-ec", "exit 3"}, ExitCode: 3})
	for _, want := range []string{"I/O of dead, newer is missing", "last seconds of idle", "Disks were not checked"} {
		if !strings.Contains(text, want) || !strings.Contains(page, want) {
			t.Errorf("%q is not in both the page and the summary:\n%s", want, text)
		}
	}
	if !strings.Contains(page, "exit status 3") || !strings.Contains(page, "sh -ec &#39;exit 3&#39;") {
		t.Errorf("the page lacks the command or its status:\n%s", page)
	}
}

func TestNamesAreEscaped(t *testing.T) {
	const name = "<img src=x>\x1b[2J"
	_, text, page := build(t, Job{
		Command: []string{name},
		Profiles: map[string][]byte{name: makeProfile(t, func(p *ioprofile.Profile) {
			p.Waiting, p.Causes[ioprofile.Network], p.Peers[ioprofile.Network].Addr = time.Minute, time.Minute, name
			p.Files = []ioprofile.Entry{{Path: name, Causes: p.Causes}}
			p.Dirs, p.Ops, p.Final = p.Files, map[string]ioprofile.OpStats{name: {Count: 1}}, false
		})},
	})
	if strings.Contains(text+page, "\x1b") || strings.Contains(page, "<img") || !strings.Contains(page, "&lt;img") {
		t.Errorf("unescaped name in\n%s\n%s", text, page)
	}
	// the first marks a value that the template rejects
	for _, unwanted := range []string{"ZgotmplZ", "NaN", "http:", "https:", "<script"} {
		if strings.Contains(page, unwanted) {
			t.Errorf("the page contains %q", unwanted)
		}
	}
}

func FuzzBuild(f *testing.F) {
	for _, n := range []int64{0, 1, -1, 999, math.MaxInt64} {
		f.Add(makeProfile(f, func(p *ioprofile.Profile) {
			p.End, p.Waiting = start.Add(time.Duration(n)), time.Duration(n)
			p.Timeline, p.Files = []ioprofile.Sample{{ReadBytes: n, Metadata: n}}, []ioprofile.Entry{{Path: "/"}}
			p.Classes[0], p.Causes[0] = ioprofile.SizeStats{Count: n, Bytes: n}, time.Duration(n)
		}))
	}
	f.Fuzz(func(t *testing.T, profile []byte) {
		r, err := Build(t.Context(), nil, Job{Profiles: map[string][]byte{"a": profile}})
		if err != nil {
			return
		}
		for _, write := range []func(io.Writer) error{r.WriteText, r.WriteHTML} {
			if err := write(io.Discard); err != nil {
				t.Error(err)
			}
		}
	})
}

func TestReportSaysIfReleasedSizeIsUnknown(t *testing.T) {
	profiles := map[string][]byte{"a": makeProfile(t, func(*ioprofile.Profile) {})}
	r, err := Build(t.Context(), nil, Job{Profiles: profiles})
	if err != nil {
		t.Fatal(err)
	}

	r.Drain = &Drain{}
	r.AddReleased(nil, os.ErrDeadlineExceeded)
	var text strings.Builder
	if err := r.WriteText(&text); err != nil || !strings.Contains(text.String(), "released files is unknown") {
		t.Errorf("got %v and no note on the released files in:\n%s", err, &text)
	}
}
