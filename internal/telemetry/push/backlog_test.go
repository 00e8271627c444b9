package push

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
)

func TestBacklogGivesUpLittle(t *testing.T) {
	const each = 9 // bytes of a batch with one letter
	lost, sent := 0, ""
	b := Backlog{Dir: t.TempDir(), MaxBytes: 5 * each, Lost: func(error) { lost++ }}
	for _, letter := range []byte("abcdef") { // a has to go
		if err := b.Add(t.Context(), Message{Body: []byte{letter}}); err != nil {
			t.Fatal(err)
		}
	}
	files, _ := filepath.Glob(filepath.Join(b.Dir, "[0-9]*"))
	if err := os.Truncate(files[0], each-1); err != nil { // b, as if by a kill
		t.Fatal(err)
	}
	for _, stop := range []error{errors.New("away"), ErrDenied, nil, nil} {
		err := b.Drain(t.Context(), func(m Message) error {
			sent += string(m.Body)
			return map[string]error{"c": ErrRefused, "e": stop}[string(m.Body)]
		})
		if !errors.Is(err, stop) {
			t.Errorf("Drain = %v, want %v", err, stop)
		}
	}
	if sent != "cdeeef" || lost != 3 {
		t.Errorf("sent %s and lost %d, want cdeeef and 3", sent, lost)
	}
}

func TestBacklogIsShared(t *testing.T) {
	b := Backlog{Dir: t.TempDir(), Lost: func(err error) { t.Error(err) }}
	var (
		mu   sync.Mutex
		got  [4][]byte
		wait sync.WaitGroup
	)
	send := func(m Message) error {
		mu.Lock()
		defer mu.Unlock()
		who, err := strconv.Atoi(m.URL)
		got[who] = append(got[who], m.Body...)
		return err
	}
	want := []byte("each once and in order")
	for who := range got {
		wait.Go(func() {
			for _, letter := range want {
				if err := errors.Join(b.Add(t.Context(), Message{URL: strconv.Itoa(who), Body: []byte{letter}}), b.Drain(t.Context(), send)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wait.Wait()
	for who := range got {
		if !slices.Equal(got[who], want) {
			t.Errorf("of %d came %q, want %q", who, got[who], want)
		}
	}
}

func TestBacklogKeepsWhatItCannotRead(t *testing.T) {
	b := Backlog{Dir: t.TempDir(), Lost: func(err error) { t.Error(err) }}
	batch := filepath.Join(b.Dir, "0000000000000001")
	if err := os.Symlink(b.Dir, batch); err != nil { // not even root can read a directory
		t.Fatal(err)
	}
	if err := b.Drain(t.Context(), func(Message) error { return nil }); !errors.Is(err, syscall.EISDIR) {
		t.Errorf("Drain = %v, want %v", err, syscall.EISDIR)
	}
	if _, err := os.Lstat(batch); err != nil {
		t.Error(err)
	}
}
