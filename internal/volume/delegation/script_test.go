package delegation

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// transitions are those of the package comment. The scripts must make each, and random events no other.
var transitions = map[Phase][]Phase{
	None:      {Held, Returning},
	Held:      {Draining, Returning, Failed},
	Draining:  {Returning, Held, Failed},
	Returning: {None, Held},
	Failed:    {Held, Draining, Returning, None},
}

var (
	phaseNames   = strings.Fields("None Held Draining Returning Failed")
	actionNames  = strings.Fields("wake hold-locks queue-report defer-report invalidate")
	reasonNames  = strings.Fields("attrs return power-loss publish snapshot")
	stepNames    = strings.Fields("start flush flush-unless-stranded await-grant await-append drain report done")
	verdictNames = strings.Fields("allowed disabled synchronous failing no-memory not-exclusive recalling contended " +
		"uninformed unconfirmed visible outdated stranded leaves-hole")

	testConfig = Config{
		Ino: 2, Layout: placement.Layout{ChunkBytes: 8192}, MaxRequestBytes: 4096, MaxGrantDelay: 10 * time.Second,
	}
	testStart = time.Unix(1000, 0)
)

// TestScripts runs the files in testdata. A line that starts with "==" begins a scenario, on a file that has one
// handle and no grant. Each other line is an event, optionally followed by "->" and all that it must result in: its
// return values, its actions, and the new phase in brackets.
func TestScripts(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil {
		t.Fatal(err)
	}
	made := map[[2]Phase]bool{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		var s *script
		for i, line := range strings.Split(string(text), "\n") {
			line, _, _ = strings.Cut(line, "#")
			event, want, _ := strings.Cut(line, "->")
			words := strings.Fields(event)
			if len(words) == 0 {
				continue
			}
			if words[0] == "==" {
				s = &script{d: New(testConfig), now: testStart, mutations: map[string]Mutation{}}
				s.d.Open()
				continue
			}

			before := s.d.Phase()
			got := s.run(words)
			if after := s.d.Phase(); after != before {
				made[[2]Phase{before, after}] = true
				got = append(got, "["+phaseNames[after]+"]")
			}
			if !slices.Equal(got, strings.Fields(want)) {
				t.Errorf("%s:%d: %s-> %s, want%s", file, i+1, event, strings.Join(got, " "), want)
			}
		}
	}
	for from, all := range transitions {
		for _, to := range all {
			if !made[[2]Phase{from, to}] {
				t.Errorf("no script leads from %s to %s", phaseNames[from], phaseNames[to])
			}
		}
	}
}

// script is the state of a scenario.
type script struct {
	endQuery  EndQuery
	d         *Delegation
	now       time.Time
	informed  time.Time
	powerCuts placement.Epoch // the cluster map's epoch is one more
	mutations map[string]Mutation
	report    command.WriteReport
	recall    *Recall
	query     Query
	sync      SyncPoint

	words, out []string // of the current line
}

// LostSince implements Losses for a cluster in which each power cut hits all chains.
func (s *script) LostSince(span placement.Span, e placement.Epoch) (lost placement.GroupSet) {
	if span.Off < span.End && s.powerCuts >= e {
		return placement.AllGroups()
	}
	return lost
}

func parseInt(text string) int64 {
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		panic(err)
	}
	return n
}

func (s *script) has(flag string) bool { return slices.Contains(s.words[1:], flag) }
func (s *script) arg(i int) int64      { return parseInt(s.words[i]) }

func (s *script) option(key string, otherwise int64) int64 {
	for _, word := range s.words {
		if value, ok := strings.CutPrefix(word, key+"="); ok {
			return parseInt(value)
		}
	}
	return otherwise
}

func (s *script) print(format string, args ...any) { s.printIf(true, format, args...) }

func (s *script) printIf(condition bool, format string, args ...any) {
	if condition {
		s.out = append(s.out, strings.Fields(fmt.Sprintf(format, args...))...)
	}
}

func (s *script) perform(actions Actions) {
	for i, name := range actionNames {
		s.printIf(actions.Has(1<<i), "%s", name)
	}
}

func (s *script) run(words []string) []string {
	s.words = words
	s.out = nil
	d := s.d
	switch words[0] {
	case "wait": // MILLISECONDS
		s.now = s.now.Add(time.Duration(s.arg(1)) * time.Millisecond)
	case "failover":
		s.informed = s.now
	case "power-cut":
		s.powerCuts++

	case "open":
		d.Open()
	case "close":
		s.perform(d.Close())
	case "retain":
		s.printIf(!d.Retain(), "closed")
	case "release":
		s.perform(d.Release())
	case "close-borrowed":
		s.perform(d.CloseBorrowed())

	case "grant": // ID
		s.perform(d.Grant(command.Grant{
			ID: uint64(s.arg(1)), Since: uint64(s.option("since", s.arg(1))), Generation: uint64(s.option("gen", 0)),
			Limit: s.option("limit", 1<<20), Size: s.option("size", 0), Dense: !s.has("sparse"),
			Exclusive: s.has("exclusive"), AppendOnly: s.has("append-only"), OtherWriters: s.has("writers"),
		}, s.now))
	case "async-create":
		d.Grant(command.InitialGrant(testConfig.Layout), s.now)
		d.MarkAsyncCreate(s.now)
	case "abandon": // ID
		d.Abandon(uint64(s.arg(1)))

	case "begin": // NAME
		need := command.AcquireWrite{End: s.option("end", 0), Append: s.option("append", 0), Share: s.has("share")}
		need.Exclusive = s.has("exclusive")
		m, ok := s.begin(&need)
		s.mutations[words[1]] = m
		s.printIf(ok && need.Append > 0, "eof=%d", m.EOF)
	case "record": // NAME OFF END
		s.record(s.mutations[words[1]], s.arg(2), s.arg(3))
	case "end": // NAME
		outcome := Settled
		if s.has("fenced") {
			outcome = Fenced
		} else if s.has("uncertain") {
			outcome = Uncertain
		}
		s.perform(d.End(s.mutations[words[1]], outcome))
	case "write": // OFF END: begin, record and end
		if m, ok := s.begin(&command.AcquireWrite{End: s.arg(2)}); ok {
			s.record(m, s.arg(1), s.arg(2))
			d.End(m, Settled)
		}
	case "shared-appends": // COUNT, of one byte each, after the given bytes of others
		for range s.arg(1) {
			if m, ok := s.begin(&command.AcquireWrite{Append: 1, Share: true}); ok {
				off := m.EOF + s.option("others", 0)
				d.RecordSharedAppend(m, off, s.now)
				s.record(m, off, off+1)
				d.End(m, Settled)
			}
		}
	case "begin-part":
		d.BeginPart(s.option("rest", 0))
	case "end-part":
		s.perform(d.EndPart())

	case "report":
		s.takeReport()
	case "commit":
		s.perform(d.FinishReport(&s.report, uint64(s.option("version", 1))))

	case "recall": // REASON ID
		s.recall = d.BeginRecall(Reason(slices.Index(reasonNames, words[1])), uint64(s.arg(2)), s.now)
		s.advance()
	case "next":
		if waits := s.recall.step == AwaitAppend || s.recall.step == Drain; waits && !d.IsReady(s.recall) {
			s.print("blocked")
		} else {
			s.advance()
		}
	case "timeout":
		s.advance()

	case "buffer": // NAME OFF END
		s.buffer(s.mutations[words[1]], s.arg(2), s.arg(3))
	case "sharing": // SINCE
		d.FinishQuery(s.query, Sharing{Since: uint64(s.arg(1)), Readers: s.has("readers"), Writers: s.has("writers")})
	case "resume": // SIZE
		d.ResumeBuffer(s.arg(1), s.now)
	case "discard":
		d.DiscardBuffer()

	case "begin-sync":
		s.sync = d.BeginSync()
	case "finish-sync":
		d.FinishSync(s.sync, s)
		s.printIf(d.MustReportForSync(s), "report")
	case "expire":
		s.printIf(d.MayHaveLostUnnoticed(s, s.option("size", 0)), "lost")

	case "stat":
		a := s.parseAttr()
		countTo, ok := d.Overlay(a)
		if end := s.option("buffered-to", 0); end > 0 {
			d.OverlayBuffer(a, []command.Range{{End: end}}, end)
		}
		s.printIf(!ok, "refetch")
		s.printIf(ok, "size=%d", a.Size)
		s.printIf(a.Blocks > 0, "blocks=%d", a.Blocks)
		s.printIf(a.Mtime > 0, "mtime=%v", time.Duration(a.Mtime-posix.TimeOf(testStart)))
		s.printIf(countTo > 0, "count-to=%d", countTo)
	case "set-mtime":
		d.SetMtime(s.parseAttr())
	case "queue-set-mtime":
		d.QueueChange(&command.SetAttr{Mask: command.SetMtime}, d.NextChangeTime(posix.TimeOf(s.now)))
	case "predict-close?": // VERSION
		s.print("%t", d.PredictClose(s.parseAttr(), uint64(s.arg(1))))
	case "sole-writer?":
		s.print("%t", d.IsSoleWriter(s.parseAttr()))
	case "query-end":
		var ok bool
		s.endQuery, ok = d.BeginEndQuery(s.now)
		s.print("%t", ok)
	case "found-end": // OFFSET
		s.print("%t", d.FinishEndQuery(s.endQuery, s.arg(1), 1, s.now))
	case "publish?":
		s.print("%t", d.ShouldPublish())
	default:
		s.print("unknown event")
	}
	return s.out
}

func (s *script) parseAttr() *posix.Attr {
	return &posix.Attr{
		Size: s.option("size", 0), Version: uint64(s.option("version", 0)), Generation: uint64(s.option("gen", 0)),
		Ctime: posix.TimeOf(testStart.Add(time.Duration(s.option("ctime", -1)) * time.Second)),
	}
}

func (s *script) begin(need *command.AcquireWrite) (Mutation, bool) {
	m, ok := s.d.Begin(need, s.now)
	if ok {
		return m, true
	}
	cmd, err := s.d.Request(need, s.now)
	if err != nil {
		s.print("%v", err)
		return m, false
	}
	s.print("request")
	s.printIf(cmd.End > 0, "end=%d", cmd.End)
	s.printIf(cmd.Append > 0, "append=%d", cmd.Append)
	s.printIf(cmd.Exclusive, "exclusive")
	s.printIf(cmd.Share, "share")
	return m, false
}

func (s *script) record(m Mutation, off, end int64) {
	c := Change{Off: off, End: end, Epoch: s.powerCuts + 1, Buffered: s.has("buffered")}
	for range s.option("overwrites", 0) {
		c.Overwrites = append(c.Overwrites, command.Overwrite{Range: command.Range{Off: off, End: end}})
	}
	s.printIf(!s.d.Record(m, c, s.now), "repeat")
	sync, actions := s.d.LimitOverwrites()
	s.printIf(sync, "sync")
	s.perform(actions)
}

func (s *script) takeReport() {
	r := s.d.TakeReport()
	s.report = r
	s.printIf(r.Modified, "size=%d", r.End)
	for _, u := range r.Unsynced {
		s.printIf(s.has("verbose"), "unsynced=%d-%d", u.Off, u.End)
	}
	s.printIf(len(r.Overwrites) > 0, "overwrites=%d", len(r.Overwrites))
	s.printIf(r.Return > 0, "return=%d", r.Return)
	s.printIf(r.Abort, "abort")
	s.printIf(r.Abandon > 0, "abandon=%d", r.Abandon)
	s.printIf(r.Closes > 0, "closes=%d", r.Closes)
	s.printIf(len(s.out) == 0, "nothing")
}

func (s *script) advance() {
	step, actions := s.d.Advance(s.recall, s.now)
	s.print("%s", stepNames[step])
	s.perform(actions)
	if step == Done {
		s.d.EndRecall()
	}
}

func (s *script) buffer(m Mutation, off, end int64) {
	verdict := s.d.CheckBuffering(m, &Write{
		Off: off, Appends: s.has("append"), Disabled: s.has("library"), Synchronous: s.has("O_SYNC"),
		Failing: s.has("flush-failed"), NoMemory: s.has("full"), Stranded: s.has("old-buffer"),
		Informed: !s.has("silence"), InformedSince: s.informed,
	}, s.now)
	s.print("%s", verdictNames[verdict])
	if verdict == Allowed {
		s.d.Buffer(end, s.now)
	}
	if query, ok := s.d.BeginQuery(verdict, s.now); ok {
		s.query = query
		s.print("query")
	}
}
