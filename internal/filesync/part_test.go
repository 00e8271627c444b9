package filesync

import (
	"bytes"
	"context"
	"math/rand/v2"
	"os"
	"testing"
	"time"
)

// TestSyncGoesOnWithinAFile finds a part of a file that an interrupted run has left, with a mistake in it.
func TestSyncGoesOnWithinAFile(t *testing.T) {
	defer func(n int64) { partBytes = n }(partBytes)
	partBytes = 1 << 20
	src, dst := t.TempDir(), t.TempDir()
	content := make([]byte, 5*segment+1000)
	for i := range content {
		content[i] = byte(rand.Uint32())
	}
	left := bytes.Clone(content[:3*segment+500])
	left[segment+7]++
	for name, data := range map[string][]byte{src + "/file": content, dst + "/" + partName("file"): left, src + "/small": nil, dst + "/" + partName("small"): left} {
		if err := os.WriteFile(name, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	then := time.Unix(1e9, 0)
	if err := os.Chtimes(src+"/file", then, then); err != nil {
		t.Fatal(err)
	}
	s := Syncer{
		Copier: Copier{From: Local{}, To: Local{}, Recursive: true, Pool: NewPool(4), Report: func(err error) { t.Error(err) }},
		Tell:   func(string, string) {},
	}
	if err := s.Sync(context.Background(), src, dst); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(dst + "/file")
	if err != nil || !bytes.Equal(got, content) {
		t.Errorf("%d bytes differ from the %d of the file, %v", len(got), len(content), err)
	}
	if kept := s.Kept.Load(); kept != 2*segment {
		t.Errorf("%d bytes were not written again, want two segments", kept)
	}
	info, err := os.Stat(dst + "/file")
	if entries, e := os.ReadDir(dst); err != nil || e != nil || len(entries) != 2 || !info.ModTime().Equal(then) {
		t.Errorf("there are %v; %v, %v", entries, info, err)
	}
	stopped, cancel := context.WithCancel(context.Background())
	draft, err := s.part(stopped, info)(dst+"/file", 0)
	if err != nil {
		t.Fatal(err)
	}
	cancel()
	draft.Discard()
	if _, err := os.Stat(dst + "/" + partName("file")); err != nil {
		t.Errorf("an interrupted run has left nothing: %v", err)
	}
}
