package volume

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// BenchmarkUse counts a request, for a user with and without a limit.
func BenchmarkUse(b *testing.B) {
	for _, perSec := range []uint64{0, 1 << 40} {
		b.Run(fmt.Sprint("limit=", perSec), func(b *testing.B) {
			v := &Volume{uses: newUses("job"), cfg: Config{Timeout: time.Minute}}
			p := v.payer(b.Context(), &posix.Cred{UID: 4711}, command.At{Dir: posix.RootIno, Path: "a/b"})
			if perSec > 0 {
				v.uses.hear([]wire.Limit{{Filter: "user", Name: p.user, Bytes: perSec}}, nil)
			}
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					x, err := v.begin(context.Background(), p, 4096)
					if err != nil {
						b.Error(err)
					}
					x.end(4096, 0, nil)
				}
			})
		})
	}
}

func TestTopOf(t *testing.T) {
	for path, want := range map[string]string{"": "", "/": "", "/a": "", "a/b": "a", "/a/b/c": "a", "//a/b": "a", "/a/": "a"} {
		if got := TopDir(path); got != want {
			t.Errorf("TopDir(%q) = %q, want %q", path, got, want)
		}
	}
}

// TestPace sends ten requests at once, of which five may pass in a second, and sees who has to wait how long, and who is sent away.
func TestPace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := newUses("")
		p := u.payer(payerKey{uid: 4711})
		told := []wire.Use{{Filter: "user", Name: p.user}}
		u.hear([]wire.Limit{{Filter: "user", Name: p.user, Requests: 5}}, told)
		time.Sleep(time.Minute)
		begun, waits := time.Now(), make(chan time.Duration, 10)
		for range 10 {
			go func() {
				if err := pace(t.Context(), *p.limits.Load(), 0, time.Second); err != nil {
					waits <- -time.Second
					return
				}
				waits <- time.Since(begun)
			}()
		}
		var got []time.Duration
		for range 10 {
			got = append(got, (<-waits).Round(time.Millisecond))
		}
		slices.Sort(got)
		want := []time.Duration{-1000, -1000, -1000, -1000, 0, 100, 300, 500, 700, 900} // the first may be a little early
		for i := range want {
			if want[i] *= time.Millisecond; got[i] != want[i] {
				t.Fatalf("waited %v", got)
			}
		}
		if u.hear(nil, told); p.limits.Load() != nil {
			t.Error("a limit that is gone still counts")
		}
	})
}
