package config

import (
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/model/placement"
)

// changeKey gives k another value of its type, which need not be valid.
func changeKey(t *testing.T, k key) {
	switch {
	case k.value.CanInt():
		k.value.SetInt(k.value.Int() + 1)
	case k.value.CanFloat():
		k.value.SetFloat(k.value.Float() + 0.5)
	case k.value.Kind() == reflect.Bool:
		k.value.SetBool(!k.value.Bool())
	case k.value.Kind() == reflect.String:
		k.value.SetString("1777")
	case k.value.Kind() == reflect.Slice:
		k.value.Set(reflect.ValueOf([]string{"x"}))
	default:
		t.Fatalf("%s has an unsupported type", k.path())
	}
}

func mentions(warnings []string, k key) bool {
	return slices.ContainsFunc(warnings, func(w string) bool { return strings.HasPrefix(w, k.path()+": ") })
}

// A change to any key must be applied by a reload, or be reported.
func TestEveryKeyIsClassified(t *testing.T) {
	layout := placement.Layout{ChunkBytes: uint32(Default().Storage.ChunkSize), Replicas: 1}
	cluster := ClusterState{Durability: Durabilities[0], Default: layout, RootLayout: layout, RootMode: 0o755}
	for i, k := range Default().keys() {
		old, next := Default(), Default()
		changeKey(t, next.keys()[i])
		active := old.Reloaded(next)
		applied := active.keys()[i].text() != k.text()
		if k.when != onBootstrap && k.scope != scopeNode && k.scope != scopeCluster {
			t.Errorf("%s has no valid effect tag; see the comment on Config", k.path())
		}
		switch k.when {
		case onReload:
			if !applied {
				t.Errorf("a reload does not apply %s", k.path())
			}
		case onRestart:
			if applied || !mentions(active.Warnings(), k) {
				t.Errorf("%s: applied %t, warnings %q", k.path(), applied, active.Warnings())
			}
		case onBootstrap:
			if !mentions(active.CheckCluster(cluster), k) || mentions(old.CheckCluster(cluster), k) {
				t.Errorf("%s is not compared with the cluster", k.path())
			}
		default:
			t.Errorf("%s has no valid effect tag; see the comment on Config", k.path())
		}
		if differs := !reflect.DeepEqual(old.SharedSettings(), next.SharedSettings()); k.scope == scopeCluster &&
			!differs {
			t.Errorf("a different %s is not visible to other nodes", k.path())
		}
		if changed := next.FindChanged(old.Settings()); !slices.Equal(changed, []string{k.path()}) {
			t.Errorf("FindChanged = %q, want %s", changed, k.path())
		}
	}
}

func TestKeyWithoutItsPrerequisiteIsReported(t *testing.T) {
	for i, k := range Default().keys() {
		if len(k.needs) == 0 {
			continue
		}
		c := Default()
		all := c.keys()
		changeKey(t, all[i])
		for _, path := range k.needs {
			j := slices.IndexFunc(all, func(o key) bool { return o.path() == path })
			if j < 0 {
				t.Fatalf("%s needs the unknown key %s", k.path(), path)
			}
			all[j].value.SetZero()
		}
		if !mentions(c.Warnings(), k) {
			t.Errorf("no warning about %s without %s", k.path(), k.needs)
		}
		changeKey(t, all[slices.IndexFunc(all, func(o key) bool { return o.path() == k.needs[0] })])
		if mentions(c.Warnings(), k) {
			t.Errorf("with %s: %q", k.needs[0], c.Warnings())
		}
	}
}

// The comment above each key of the example must have the marks that its tag implies.
func TestExampleMarksEffects(t *testing.T) {
	text, err := os.ReadFile("../benchfs.toml.example")
	if err != nil {
		t.Fatal(err)
	}
	comments := map[string]string{}
	section, comment, afterKey := "", "", false
	for line := range strings.Lines(string(text)) {
		name, _, isKey := strings.Cut(strings.TrimPrefix(line, "# "), " = ")
		isKey = isKey && !strings.Contains(name, " ")
		switch {
		case line[0] == '[':
			section, comment = strings.Trim(line, "[]\n"), ""
		case isKey:
			comments[section+"."+name] = comment
		case afterKey:
			comment = line
		default:
			comment += line
		}
		afterKey = isKey
	}
	for _, k := range Default().keys() {
		comment, listed := comments[k.path()]
		for mark, want := range map[string]bool{
			"(live)": k.when == onReload, "(bootstrap)": k.when == onBootstrap, "(shared)": k.scope == scopeCluster,
		} {
			if !listed || strings.Contains(comment, mark) != want {
				t.Errorf("%s: listed %t, should be marked %s: %t", k.path(), listed, mark, want)
			}
		}
	}
}

func TestIOUringDriver(t *testing.T) {
	defer func(built bool) { hasGiouring = built }(hasGiouring)
	for _, tt := range []struct {
		driver string
		built  bool
		want   string
	}{
		{"uring", false, "<nil>"},
		{"giouring", true, "<nil>"},
		{"giouring", false, "storage.iouring_driver: this binary was built without giouring"},
		{"aio", true, `storage.iouring_driver: "aio" is not one of uring, giouring`},
	} {
		c := Default()
		c.Storage.IOUringDriver, hasGiouring = tt.driver, tt.built
		if got := fmt.Sprint(c.Validate()); !strings.HasPrefix(got, tt.want) {
			t.Errorf("%+v: %s", tt, got)
		}
	}
}
