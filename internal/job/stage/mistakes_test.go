package stage

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var correctionPattern = regexp.MustCompile(`did you mean '(.*)'\?`)

// findCorrection returns what the user is told to write for arg, or "". It takes a missing source, any source in S3
// and any destination for one that cannot be opened.
func findCorrection(parse func(string) (Spec, error), arg string) string {
	s, err := parse(arg)
	if err == nil && s.Out {
		err = s.AddHint(errors.New(s.SuggestLiteral()))
	} else if err == nil {
		_, err = os.Stat(s.External)
		err = errors.Join(s.AddHint(err), errors.New(s.SuggestLiteral()))
	}
	if m := correctionPattern.FindStringSubmatch(err.Error()); m != nil {
		return m[1]
	}
	return ""
}

// Each mistake is made in a valid location, to which its hint must lead back.
func TestHintsCorrectGeneratedMistakes(t *testing.T) {
	home := t.TempDir()
	t.Chdir(home)
	t.Setenv("HOME", home)
	r := rand.New(rand.NewPCG(1, 0))
	pick := func(choices ...string) string { return choices[r.IntN(len(choices))] }
	parsers := map[string]func(string) (Spec, error){
		"in": ParseIn, "out": ParseOut, "drain": ParseDrain, "attach": ParseAttachment,
	}
	for i := range 200 {
		kind := pick("in", "out", "drain", "attach")
		parse := parsers[kind]
		name := fmt.Sprint(pick("set", "a b", "v[2]", "any*", "why?", "é/deep"), i)
		if err := errors.Join(os.MkdirAll(name+"/a", 0o777), os.Mkdir(name+"/b", 0o777)); err != nil {
			t.Fatal(err)
		}
		external := pick(home+"/", "~/", "./", "") + name
		var settings, mode string
		if r.IntN(3) == 0 {
			external = "s3://bucket" + pick("", "/v2", "/a/b")
			settings = pick("", "?anonymous", "?endpoint=http://host:9000")
		} else if kind == "drain" {
			external += pick("", "/new")
		}
		if kind == "attach" {
			mode = pick("", ":rw")
		}
		dir := pick("/no-such-data", "/no-such/out")
		want, err := parse(external + settings + ":" + dir + mode)
		if err != nil {
			t.Fatal(err)
		}

		// Neither a valid location nor a typo gets a hint, even if this host has a directory of the same name.
		for _, dir := range []string{dir, "/etc", "/"} {
			for _, typo := range []string{"", "/typo"} {
				arg := external + typo + settings + ":" + dir + mode
				if got := findCorrection(parse, arg); got != "" {
					t.Errorf("%s %q: false hint %q", kind, arg, got)
				}
			}
		}

		pattern := pick("/*", "/*.tar", "/shard-*/train")
		for _, arg := range []string{
			dir + ":" + external + settings,
			external + pattern + settings + ":" + dir,
			external + settings + ":" + dir + pattern,
		} {
			correction := findCorrection(parse, arg+mode)
			if got, _ := parse(correction); got != want {
				t.Errorf("%s %q: corrected to %q, want %q", kind, arg+mode, correction, want)
			}
		}
		parent := filepath.Join(home, name) + ":" + dir
		if got := SuggestParent(name+"/a", name+"/b", dir); !strings.Contains(got, "'"+parent+"'") {
			t.Errorf("expansion in %q: %q", name, got)
		}
	}
}

func TestHintKeepsTheCause(t *testing.T) {
	s := Spec{External: "s3://bucket/shard-{0..9}.tar", Path: "/data"}
	if err := s.AddHint(fs.ErrNotExist); !errors.Is(err, fs.ErrNotExist) || err == fs.ErrNotExist {
		t.Errorf("missing source: %v", err)
	}
	if err := s.AddHint(fs.ErrPermission); err != fs.ErrPermission {
		t.Errorf("denied source: %v", err)
	}
}
