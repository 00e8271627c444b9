package jobreport

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

func TestFindingsAccountForWaiting(t *testing.T) {
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		profiles := map[string][]byte{}
		var longest time.Duration
		var wantKind string
		for node := range 1 + random.IntN(3) {
			profiles[fmt.Sprint("n", node)] = makeProfile(t, func(p *ioprofile.Profile) {
				parts := make([]time.Duration, len(rules))
				for range random.IntN(8) {
					d := time.Duration(random.Int64N(int64(12 * time.Second)))
					parts[random.IntN(len(parts))] += d
					p.Waiting += d
				}
				copy(p.Causes[:], parts)
				if p.Waiting > longest {
					longest = p.Waiting
					wantKind = rules[slices.Index(parts, slices.Max(parts))].kind
				}
			})
		}

		r, text, page := build(t, Job{Profiles: profiles})
		for _, n := range r.Nodes {
			rest := n.Waiting
			for _, c := range n.Causes {
				rest -= c.Time
			}
			if math.Abs(float64(rest)) > float64(n.Waiting)/precision {
				t.Errorf("seed %d: %+v do not add up to %v", seed, n.Causes, n.Waiting)
			}
		}

		small := longest < 5*time.Second
		if strings.Contains(text, "No problems") != small || strings.Contains(page, "No problems") != small ||
			!small && r.Findings[0].Kind != wantKind {
			t.Errorf("seed %d: waited %v, mostly for %s:\n%s", seed, longest, wantKind, text)
		}
		for _, f := range r.Findings {
			if !strings.Contains(text, f.Title+": "+f.Cost.String()) ||
				!strings.Contains(page, ">"+f.Cost.String()+"<") {
				t.Errorf("seed %d: %+v is not in both the page and the summary:\n%s", seed, f, text)
			}
		}
	}
}

func TestOtherNodesAddTheirCauses(t *testing.T) {
	profile := func(causes ioprofile.Breakdown) []byte {
		return makeProfile(t, func(p *ioprofile.Profile) { p.Waiting, p.Causes = causes.Sum(), causes })
	}
	r, _, _ := build(t, Job{Profiles: map[string][]byte{
		"a": profile(ioprofile.Breakdown{ioprofile.Source: 20 * time.Second, ioprofile.Disk: 10 * time.Second}),
		"b": profile(ioprofile.Breakdown{ioprofile.Disk: 40 * time.Second, ioprofile.Metadata: time.Second}),
	}})
	var got []string
	for _, f := range r.Findings {
		got = append(got, f.Kind+" "+f.Cost.String()+" "+f.Node)
	}
	if want := []string{"disk 40 s b", "source 20 s a"}; !slices.Equal(got, want) {
		t.Errorf("findings %q, want %q", got, want)
	}
}

func TestAdviceOnSource(t *testing.T) {
	for _, tt := range []struct {
		file            string
		filled, fetched int64 // the job reads 100 bytes
		want            string
	}{
		{"/data/f", 110, 120, "Fetch ahead"},
		{"/data/f", 950, 1000, "10 times what it read there. Downloads"},
		{"/data/f", 0, 1000, "10 times what it read there. Most of that was readahead"},
		{"/database/f", 110, 1000, "drain's destination"},
	} {
		profile := makeProfile(t, func(p *ioprofile.Profile) {
			p.Waiting, p.Causes[ioprofile.Source], p.Total.ReadBytes = time.Minute, time.Minute, 100
			p.Files = []ioprofile.Entry{{Path: tt.file, Causes: p.Causes}}
		})
		r, text, _ := build(t, Job{Profiles: map[string][]byte{"a": profile}, Background: Background{
			Attached: []Attached{{Dir: "/data", ServedBytes: 110, FilledBytes: tt.filled, FetchedBytes: tt.fetched}},
			Drain:    &Drain{},
		}})
		if f := r.Findings[0]; !strings.Contains(f.Evidence+" "+f.Advice, tt.want) {
			t.Errorf("%+v:\n%s", tt, text)
		}
	}
}

// A dataset often has a directory for each class or sample, and no three of those matter.
func TestCulpritsCoverTheirCause(t *testing.T) {
	for _, tt := range []struct {
		dirs, filesEach int
		want            string
	}{
		{1, 2, "/data/train/0/x/0 /data/train/0/x/1"},
		{2, 20, "/data/train/0/x/ /data/train/1/x/"},
		{50, 1, "/data/train/"},
		{50, 20, "/data/train/"},
	} {
		p := &ioprofile.Profile{}
		wait := func(name string, d int) ioprofile.Entry {
			return ioprofile.Entry{Path: name, Causes: ioprofile.Breakdown{ioprofile.Source: time.Duration(d)}}
		}
		p.Dirs = append(p.Dirs, wait("/", 1), wait("(inode 7)", 1))
		for d := range tt.dirs {
			dir := fmt.Sprintf("/data/train/%d/x", d)
			p.Dirs = append(p.Dirs, wait(dir, 100*tt.filesEach))
			for f := range tt.filesEach {
				p.Files = append(p.Files, wait(fmt.Sprint(dir, "/", f), 100))
			}
		}
		if got := strings.Join(findCulprits(mount{"a", p}, ioprofile.Source), " "); got != tt.want {
			t.Errorf("%+v: got %s", tt, got)
		}
	}
}

func TestAdviceOnSourceWithoutReads(t *testing.T) {
	for want, change := range map[string]func(*ioprofile.Profile){
		"first fetched whole": func(p *ioprofile.Profile) {
			p.Total.ReadBytes = 1 // of another file
			p.Files = []ioprofile.Entry{{Path: "/data/f", Usage: ioprofile.Usage{WriteBytes: 2}, Causes: p.Causes}}
		},
		"had not cached": func(p *ioprofile.Profile) { p.Dirs = []ioprofile.Entry{{Path: "/", Causes: p.Causes}} },
	} {
		profile := makeProfile(t, func(p *ioprofile.Profile) {
			p.Waiting, p.Causes[ioprofile.Source] = time.Minute, time.Minute
			change(p)
		})
		r, text, _ := build(t, Job{Profiles: map[string][]byte{"a": profile}, Background: Background{
			Attached: []Attached{{Dir: "/data", ServedBytes: 1000, FetchedBytes: 1000}}, Drain: &Drain{},
		}})
		if !strings.Contains(r.Findings[0].Evidence, want) {
			t.Errorf("want %q in:\n%s", want, text)
		}
	}
}

func TestNoHitRateWithoutReads(t *testing.T) {
	_, text, page := build(t, Job{
		Profiles:   map[string][]byte{"a": makeProfile(t, func(*ioprofile.Profile) {})},
		Background: Background{Attached: []Attached{{Dir: "/data"}}},
	})
	if !strings.Contains(text, "/data: no data read") || !strings.Contains(page, "no data read") {
		t.Errorf("an unread source has a hit rate in the page or in:\n%s", text)
	}
}

func TestReportWithGapsIsInconclusive(t *testing.T) {
	idle := makeProfile(t, func(*ioprofile.Profile) {})
	for name, profile := range map[string][]byte{
		"lost":   nil,
		"killed": makeProfile(t, func(p *ioprofile.Profile) { p.Final = false }),
	} {
		_, text, page := build(t, Job{Profiles: map[string][]byte{"a": idle, "b": profile}})
		for _, got := range []string{text, page} {
			if strings.Contains(got, "No problems") || !strings.Contains(got, "Inconclusive") {
				t.Errorf("%s: the page or the summary has a verdict:\n%s", name, text)
			}
		}
	}
}

func TestStarvedMountMakesReportInconclusive(t *testing.T) {
	for queued, want := range map[time.Duration]bool{12 * time.Second: false, 20 * time.Second: true} {
		profile := makeProfile(t, func(p *ioprofile.Profile) {
			p.CPU = ioprofile.CPUTime{Running: 10 * time.Second, Queued: queued}
		})
		_, text, page := build(t, Job{Profiles: map[string][]byte{"a": profile}})
		for _, got := range []string{text, page} {
			hasWarning := strings.Contains(got, "CPUs of a were overloaded")
			if hasWarning != want || strings.Contains(got, "No problems") == want {
				t.Errorf("queued for %v: the page or the summary is wrong:\n%s", queued, text)
			}
		}
	}
}

func TestAdviceOnDirectoriesNeedsSeveralNodes(t *testing.T) {
	for _, tt := range []struct {
		nodes int
		where string
		want  bool
	}{{1, "/out/", false}, {2, "/out/", true}, {2, "/out/file", true}, {2, "/other/", false}} {
		r := &Report{Directories: []Entry{{Path: "/out", Nodes: tt.nodes}}}
		f := facts{report: r, mount: mount{Profile: &ioprofile.Profile{}}, where: []string{tt.where}}
		_, advice := explainMetadata(f)
		if strings.Contains(advice, "its own") != tt.want {
			t.Errorf("%+v: %s", tt, advice)
		}
	}
}
