package round

import (
	"errors"
	"io/fs"
	"os"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

func TestStageOutMerges(t *testing.T) {
	for _, tt := range []struct {
		name, before, in, changes, out, want string
		conflicts, missing                   int
	}{
		{
			name: "untracked", changes: "dst/f=old dst/other=1 /o/f=new /o/d/empty=", out: "dst:/o",
			want: "d/empty= f=new other=1",
		},
		{name: "one file", changes: "/o/f=1 /o/g=2 /l>/mnt/o/g", out: "dst:/o/f dst:/l", want: "f=1 l=2"},
		{
			name:   "three ways",
			before: "dst/edited=0 dst/d/deleted=0 dst/both=0 dst/same=0 dst/lost=0 dst/ours=0 dst/kept=0",
			in:     "dst:/o", out: "dst:/o", conflicts: 2,
			changes: "dst/edited=y -dst/d/deleted -dst/d dst/both=y dst/same=s -dst/lost dst/new=y dst/l>x " +
				"/o/both=j /o/same=s /o/lost=j /o/new=j /o/ours=j -/o/kept /o/l>x",
			want: "both=j both~conflict=y edited=y kept=0 l>x lost=j new=j new~conflict=y ours=j same=s",
		},
		{
			name: "seed below the top", before: "dst/p/f=0", in: "dst/p:/o/p", changes: "dst/p/f=y /o/g=j",
			out: "dst:/o", want: "g=j p/f=y",
		},
		{
			name: "source staged in twice", before: "dst/f=0 dst/g=0", in: "dst:/o dst:/p",
			changes: "dst/f=y /o/g=j", out: "dst:/o", want: "f=y g=j",
		},
		{
			name: "changes of kind", before: "dst/f=0 dst/d/", in: "dst:/o", changes: "-/o/f /o/f/g=j -/o/d /o/d=j",
			out: "dst:/o", want: "d~conflict=j f=0 f~conflict/g=j", missing: 2,
		},
		{
			name: "untracked obstacles", changes: "far/ dst/l>../far dst/d/ /o/l/f=1 /o/d=2", out: "dst:/o",
			want: "d~conflict=2 l>../far l~conflict/f=1", missing: 2,
		},
		{
			name: "links", out: "dst:/o", want: "abs>f d/g=2 d/next=3 d/self>g f=1 host>/etc in>f none>../x up>..",
			changes: "/o/f=1 /o/in>f /o/abs>/mnt/o/f /o/host>/etc /o/none>../x /o/up>.. " +
				"/o/d>../a /a/g=2 /a/self>/mnt/a/g /a/next>../b/h /b/h=3",
		},
		{
			name: "behind followed links", before: "far/d/old=0 far/f=0 dst/d>../far/d dst/f>../far/f", in: "dst:/o",
			changes: "/o/d/new=j /o/f=j", out: "dst:/o", missing: 2,
			want: "d>../far/d d~conflict/new=j f>../far/f f~conflict=j",
		},
		{
			name: "into a followed link", before: "dst/edited=0 dst/both=0 p/l>../dst", in: "p:/o", conflicts: 1,
			changes: "dst/edited=y dst/both=y /o/l/both=j", out: "p/l:/o/l", want: "both=j both~conflict=y edited=y",
		},
		{
			name: "behind staged links", before: "dst/s/f=0 dst/s/same=0 dst/r/l>../s", in: "dst:/o", missing: 1,
			changes: "/o/s/f=j", out: "dst/r:/o/r", want: "r/l>../s r/l~conflict/f=j s/f=0 s/same=0",
		},
		{
			name: "target staged out too", before: "dst/s/f=0 dst/r/l>../s", in: "dst:/o",
			changes: "/o/s/f=j", out: "dst/r:/o/r dst/s:/o/s", want: "r/l>../s s/f=j",
		},
		{
			name: "redirected link", before: "v1/f=1 dst/f=2 l>v1", in: "l:/o", changes: "-l l>dst", out: "l:/o",
			want: "f=1 f~conflict=2", conflicts: 1,
		},
		{
			name: "collision", changes: "/a/d/f=1 /a/d/g=2 /b/d/f=3 /b/d/h=4", out: "dst:/a dst:/b dst:/a",
			want: "d/f=1 d/f~conflict=3 d/g=2 d/h=4", missing: 1,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withFixture(t, 1, func(f *fixture) {
				f.do(tt.before)
				for in := range strings.FieldsSeq(tt.in) {
					f.stageIn(in)
				}
				f.do(tt.changes)

				for run := range 2 {
					var conflicts, missing int
					r := f.stageOut(tt.out, FinishOptions{})
					for _, s := range r.Specs {
						f.must(s.Failure)
						conflicts += int(s.Conflicts)
						missing += len(s.Missing)
						if s.Files+s.Failed != s.TotalFiles || s.Bytes != s.TotalBytes ||
							run > 0 && s.SkippedBytes < s.Bytes {
							f.t.Errorf("run %d: %+v", run, s.Progress)
						}
					}
					f.checkFiles("dst", tt.want)
					if conflicts != tt.conflicts || missing != tt.missing || r.Salvageable {
						f.t.Errorf("run %d: %+v", run, r)
					}
					tt.conflicts = 0 // the first run has settled them
				}
			})
		})
	}
}

func TestStageOutCorrectsEqualFiles(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("/o/d/mode=1 /o/d/empty= /o/d/tampered=1 /o/d/sub/")
		f.must(f.stageOut("dst:/o", FinishOptions{}).Err())
		info, err := f.job.Stat("/o/d/tampered")
		f.must(err)
		f.do("dst/d/tampered=2")
		f.must(os.Chtimes(f.local("dst/d/tampered"), info.ModTime(), info.ModTime()),
			f.job.Chmod("/o/d/mode", 0o600), f.job.Chmod("/o/d/empty", 0o600))

		if s := f.stageOut("dst:/o", FinishOptions{}).Specs[0]; s.Err() != nil || s.SkippedFiles != 2 {
			f.t.Errorf("%+v", s)
		}
		f.checkState("dst/d", f.describe("/o/d"))
	})
}

func TestStageOutKeepsLateEdits(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/f=old")
		f.stageIn("dst:/o")
		f.do("/o/f=job salvaged/f=you")
		f.do("/large/f=1")
		f.must(f.job.Truncate("/large/f", 2*store.RangeBytes))

		// The exporter asks for workers before it copies a large file, and so after the destinations have been listed.
		f.must(f.open("dst:/o salvaged:/o large:/large", Options{Job: "job", Workers: func() []transfer.Worker {
			f.do("dst/f=you")
			return nil
		}}))
		f.must(f.engine.Finish(f.t.Context(), FinishOptions{Salvaged: true}).Err())
		f.checkFiles("dst", "f=you f~conflict=job")
		f.checkFiles("salvaged", "f=you f~conflict=job")
	})
}

func TestUnusableSpecsFailAlone(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/o none:/absent file:/o")
		f.do("file=1 /o/a=1 /o/d/b=2")
		r := f.finish()
		if r.Specs[0].Err() != nil || !errors.Is(r.Specs[1].Failure, fs.ErrNotExist) || len(r.Specs[2].Missing) != 2 {
			f.t.Errorf("%+v", r)
		}
		f.checkState("dst", f.describe("/o"))
	})
}
