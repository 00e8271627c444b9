package metaserver

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

func TestRankFiles(t *testing.T) {
	var files rankFiles
	now := time.Now()
	for _, tt := range []struct {
		why     string
		after   time.Duration
		session uint64
		dir     posix.Ino
		name    string
		want    bool
	}{
		{"first rank", 0, 1, 2, "__0_0.distcp", false},
		{"one host writes everything", 0, 1, 2, "__1_0.distcp", false},
		{"second host", 0, 2, 2, "__10_0.distcp", true},
		{"its next rank", 0, 2, 2, "__11_0.distcp", true},
		{"first host again", 0, 1, 2, "__2_0.distcp", true},
		{"much later", rankSkew, 3, 2, "__20_0.distcp", false},
		{"another pattern", 0, 1, 2, "model.h5", false},
		{"the same file", 0, 2, 2, "model.h5", false},
		{"a directory per rank", 0, 3, 3, "model.h5", true},
	} {
		now = now.Add(tt.after)
		at := command.At{Dir: tt.dir, Path: tt.name}
		if _, got := files.record(recentCreate{tt.session, at, now}); got != tt.want {
			t.Errorf("%s: got %t, want %t", tt.why, got, tt.want)
		}
	}
}

func TestRankFilesCountGrants(t *testing.T) {
	var r rankFiles
	now := time.Now()
	got := [...]uint16{
		r.countGrant(1, now), r.countGrant(1, now), r.countGrant(2, now), r.countGrant(1, now.Add(2*time.Minute)),
	}
	if want := [...]uint16{0, 1, 0, 0}; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}
