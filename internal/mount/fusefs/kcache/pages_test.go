package kcache

import (
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// In these tables, the reader makes a request at time t0 for a cached file of 100 bytes, after the events of the row.
const t0 = time.Hour

var readersRequest = Request{tid: reader, began: t0}

type events []func(*pageState)

func (e events) apply() *pageState {
	p := &pageState{inUse: true, size: sizeState{reported: 100, floor: 100}}
	p.contents.stamp.size = 100
	for _, event := range e {
		event(p)
	}
	return p
}

func closed(p *pageState)      { p.inUse = false }
func frozen(p *pageState)      { p.size.frozen = true }
func resizing(p *pageState)    { p.size.resizing = true }
func unconfirmed(p *pageState) { p.size.unconfirmed = true }
func staleData(p *pageState)   { p.contents.stamp.version++ }
func padded(p *pageState)      { p.recordPadding(reader, 100, t0) }
func chmodded(p *pageState)    { p.impose(writer, 100, t0) }

// written is another thread's write up to offset end.
func written(end int64, at instant) func(*pageState) {
	return func(p *pageState) { p.recordWrite(&Write{tid: writer}, end, true, false, at) }
}

// uncertain is a response that has lowered the size to 100 beside a writer.
func uncertain(at instant) func(*pageState) {
	return func(p *pageState) {
		written(200, at)(p)
		p.report(Request{tid: reader, began: at}, 100, true, at)
	}
}

func TestReportedSize(t *testing.T) {
	type result struct {
		size                                int64
		unconfirmed, uncertain, holdsWrites bool
	}
	inDoubt := func(size int64) result { return result{size: size, uncertain: true, holdsWrites: true} }
	for name, tt := range map[string]struct {
		events
		size int64
		want result
	}{
		"larger":                    {nil, 150, result{size: 150, unconfirmed: true}},
		"smaller":                   {nil, 50, result{size: 50}},
		"smaller beside a writer":   {events{written(1, t0-activeTime)}, 50, inDoubt(50)},
		"smaller after a writer":    {events{written(1, t0-activeTime-1)}, 50, result{size: 50}},
		"smaller while frozen":      {events{frozen}, 50, result{size: 100}},
		"older than an append":      {events{written(150, t0+1)}, 100, result{size: 150}},
		"repeated within the grace": {events{uncertain(t0 - grace + 1)}, 100, inDoubt(100)},
		"repeated after the grace":  {events{uncertain(t0 - grace)}, 100, result{size: 100}},
		"repeated while frozen":     {events{uncertain(t0 - grace), frozen}, 100, inDoubt(100)},
		"repeated after a setattr":  {events{uncertain(t0), chmodded}, 100, result{size: 100}},
	} {
		t.Run(name, func(t *testing.T) {
			const now = t0 + 2
			p := tt.apply()
			p.report(readersRequest, tt.size, true, now)
			got := result{p.size.reported, p.size.unconfirmed, p.shrink.uncertain, p.holds.writers == now+writerHold}
			expect(t, "state", got, tt.want)
		})
	}
}

func TestAdmittedAttributes(t *testing.T) {
	for name, tt := range map[string]struct {
		events
		size       int64
		stat, read bool
	}{
		"unchanged":                   {events{padded}, 100, true, true},
		"larger":                      {nil, 150, false, false},
		"larger without pages":        {events{closed}, 150, true, true},
		"the same beside a writer":    {events{closed, written(1, t0)}, 150, true, false},
		"new data":                    {events{staleData}, 100, true, false},
		"during a resize":             {events{resizing}, 100, false, false},
		"padding below the size":      {events{padded, written(150, t0)}, 150, false, false},
		"unconfirmed, but alone":      {events{unconfirmed}, 100, true, true},
		"smaller size is disturbed":   {events{uncertain(t0)}, 100, false, false},
		"smaller size is undisturbed": {events{uncertain(t0 - grace)}, 100, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			a := &posix.Attr{Size: tt.size}
			expect(t, "stat", tt.apply().admit(readersRequest, a, false, true, t0), tt.stat)
			expect(t, "read", tt.apply().admit(readersRequest, a, true, true, t0), tt.read)
		})
	}
}

func TestGrowthPlans(t *testing.T) {
	write := growth{size: 150}
	larger := growth{size: 150, store: true}
	same := growth{size: 100, store: true}
	for name, tt := range map[string]struct {
		events
		growth
		mapped bool
		want   growthPlan
	}{
		"append":              {events{chmodded}, write, false, growthPlan{}},
		"append over padding": {events{padded}, write, false, growthPlan{evict: true, awaitReaders: true}},
		"larger":              {nil, larger, true, growthPlan{evict: true, store: true}},
		"larger, no pages":    {events{padded, closed}, larger, false, growthPlan{store: true}},
		"every step":          {events{padded, chmodded}, larger, false, growthPlan{true, true, true, true}},
		"new data":            {events{padded}, growth{size: 100, evict: true}, false, growthPlan{evict: true}},
		"confirmed":           {nil, same, false, growthPlan{}},
		"unconfirmed":         {events{unconfirmed}, same, false, growthPlan{evict: true, store: true}},
		"unconfirmed, mapped": {events{unconfirmed}, same, true, growthPlan{}},
		"unconfirmed, empty":  {events{unconfirmed}, growth{store: true}, false, growthPlan{}},
	} {
		t.Run(name, func(t *testing.T) { expect(t, "plan", tt.apply().planGrowth(tt.growth, tt.mapped, t0), tt.want) })
	}
}

func TestAdmittedPadding(t *testing.T) {
	growing := func(p *pageState) { p.beginGrowth(150, growthPlan{}) }
	laterPage := func(p *pageState) { p.recordPadding(writer, PageSize, t0) }
	for name, tt := range map[string]struct {
		events
		end  int64
		want bool
	}{
		"at the size":               {events{written(1, t0), laterPage}, 100, true},
		"below the size":            {nil, 99, false},
		"below the next size":       {events{growing}, 100, false},
		"uncertain and undisturbed": {events{uncertain(t0 - grace)}, 100, true},
		"uncertain and disturbed":   {events{uncertain(t0 - grace), written(1, t0)}, 100, false},
		"uncertain and overtaken":   {events{uncertain(t0 - grace), laterPage}, 100, false},
		"uncertain long ago":        {events{uncertain(t0 - writerHold - activeTime), written(1, t0)}, 100, true},
	} {
		t.Run(name, func(t *testing.T) { expect(t, "admitted", tt.apply().mayPad(readersRequest, tt.end), tt.want) })
	}
}

func TestExtendingWrites(t *testing.T) {
	for name, tt := range map[string]struct {
		events
		write      Write
		mayBeReset bool
		resizes    bool
		floor      int64
	}{
		"plain":                    {floor: 150},
		"over padding":             {events: events{padded}, resizes: true, floor: 150},
		"during a resize":          {events: events{resizing}, resizes: true, floor: 150},
		"with its page locked":     {events: events{padded}, write: Write{IsPaged: true}, floor: 150},
		"direct I/O":               {write: Write{Flags: syscall.O_DIRECT}, floor: 100},
		"beside a truncating open": {mayBeReset: true, floor: 100},
	} {
		t.Run(name, func(t *testing.T) {
			p := tt.apply()
			expect(t, "needs the resize lock", p.mustResizeFor(&tt.write, 150), tt.resizes)
			p.recordWrite(&tt.write, 150, true, tt.mayBeReset, t0)
			expect(t, "floor", p.size.floor, tt.floor)
			expect(t, "unconfirmed", p.size.unconfirmed, tt.mayBeReset)
		})
	}
}
