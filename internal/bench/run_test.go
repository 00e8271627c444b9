package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/client/admin"
)

// TestMain lets the test binary act as a client process.
func TestMain(m *testing.M) {
	if os.Args[len(os.Args)-1] != "worker" {
		m.Run()
	} else if err := RunWorker(context.Background(), os.Stdin, os.Stdout); err != nil {
		panic(err)
	}
}

func newLocalConfig(t *testing.T) Config {
	return Config{
		Location: Location{Dir: t.TempDir()}, Command: []string{os.Args[0], "worker"},
		Dir: "/work", Seed: 1, Stride: 1, OnlyFiles: true,
	}
}

func TestOperationsPerPhase(t *testing.T) {
	c := newLocalConfig(t)
	for want, run := range map[string]func(context.Context) (*Report, error){
		"write:6 read_cold:6 read_again:6 read_hot:6": IO{Config: c, Pattern: "hard", Size: 6 * 47008}.Run,
		"write:8 read_cold:8 read_again:8 read_hot:8": IO{Config: c, Pattern: "random", Size: 8 * 4096}.Run,
		"mixed:40": IO{Config: c, Pattern: "mixed", Size: 40 * 4096}.Run,
		"mkdir:2 create:6 stat:6 find:6 read:6 remove:6": MD{Config: c, Pattern: "small", Tree: Tree{Files: 3}}.Run,
	} {
		r, err := run(t.Context())
		if err != nil {
			t.Fatalf("%s: %v", want, err)
		}
		var got []string
		for _, f := range r.Results {
			got = append(got, fmt.Sprint(f.Name, ":", f.Ops))
		}
		if left, _ := os.ReadDir(c.Location.Dir); strings.Join(got, " ") != want || len(left) > 0 {
			t.Errorf("%s: operations %s and files %v, want %s and none", r.Name, got, left, want)
		}
	}
}

func TestNoLimitsOnSeveralHosts(t *testing.T) {
	c := newLocalConfig(t)
	c.Launchers = []string{"env"}
	c.Limits = Limits{Dir: t.TempDir(), Bytes: 1}
	r, err := IO{Config: c, Pattern: "random", Size: 8 * 4096}.Run(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	if err := r.WriteText(&text); err != nil {
		t.Fatal(err)
	}
	if got := text.String(); strings.Contains(got, "% of") || !strings.Contains(got, "several hosts") {
		t.Errorf("want a reason instead of shares:\n%s", got)
	}

	for _, isRemote := range []bool{false, true} {
		target := Target{Nodes: []TargetNode{{}, {Remote: isRemote}}}
		if target.hasRemoteNode() != isRemote {
			t.Errorf("hasRemoteNode is wrong for %+v", target.Nodes)
		}
	}
}

func TestWrongDataGivesNoReport(t *testing.T) {
	for _, tt := range []struct {
		pattern, phase string
		size           int
		want           string
	}{
		{"random", "read_hot", 20 * 4096, "data mismatch"},
		{"random", "read_cold", 0, "unexpected EOF"},
		{"mixed", "mixed", 20 * 4096, "data mismatch"},
	} {
		b := IO{Config: newLocalConfig(t), Pattern: tt.pattern, Size: 40 * 4096}
		replaced := false
		b.Progress = func(phase string, _, _ int64) { // first called before the clients start
			if phase == tt.phase && !replaced {
				replaced = os.WriteFile(b.Location.Dir+"/work/0/data.0", make([]byte, tt.size), 0) == nil
			}
		}
		if r, err := b.Run(t.Context()); r != nil || !strings.Contains(fmt.Sprint(err), tt.want) {
			t.Errorf("%+v: report %v, error %v", tt, r, err)
		}
	}
}

func TestUnreachableDepth(t *testing.T) {
	b := MD{Tree: Tree{Files: 3}}
	if err := b.setDefaults(); err != nil || b.Depth != 3 {
		t.Errorf("default depth for 3 files = %d, %v", b.Depth, err)
	}
	b.Depth = 4
	if _, err := b.Run(t.Context()); !errors.As(err, new(SettingError)) {
		t.Errorf("depth 4 for 3 files: %v", err)
	}
}

func TestQueueReachesDepth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		started, proceed := make(chan int, 20), make(chan error)
		go func() {
			_ = runQueue(t.Context(), 7, 20, func(_, i int) error {
				started <- i
				return <-proceed
			})
		}()
		synctest.Wait()
		inFlight := len(started)
		close(proceed)
		synctest.Wait()
		if inFlight != 7 || len(started) != 20 {
			t.Errorf("%d of %d operations in flight, want 7 of 20", inFlight, len(started))
		}
	})
}

func TestAwaitStored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var late int64
		status := func(context.Context) (*admin.Status, error) {
			late = min(late+10, 100)
			return &admin.Status{Nodes: []admin.Node{{Used: 100}, {Used: late}, {}}}, nil
		}
		if err := AwaitStored(t.Context(), status, 200); err != nil {
			t.Errorf("two replicas: %v", err)
		}
		if AwaitStored(t.Context(), status, 300) == nil {
			t.Error("two replicas passed for three")
		}
	})
}
