package stage

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestParse(t *testing.T) {
	t.Chdir("/")
	t.Setenv("HOME", "/home/me")
	for _, tt := range []struct{ arg, external, path string }{
		{"/data/", "/data", "/"},
		{"data:/a/b/", "/data", "/a/b"},
		{"/data:/../a", "/data", "/a"},
		{"/run-12:30", "/run-12:30", "/"},
		{"/odd:/name:/", "/odd:/name", "/"},
		{"s3://bucket", "s3://bucket", "/"},
		{"s3://bucket/a/:/train", "s3://bucket/a", "/train"},
		{"~/r:/out", "/home/me/r", "/out"},
		{"/a:b:/", "/a:b", "/"},
		{"s3://bucket/a/?anonymous&region=r:/d?", "s3://bucket/a?region=r,anonymous", "/d?"},
		{"s3://bucket?endpoint=http://[::1]:90", "s3://bucket?endpoint=http://[::1]:90", "/"},
		{"s3://bucket/a:b?endpoint=http://h:/", "s3://bucket/a:b?endpoint=http://h", "/"},
		{"s3://bucket?endpoint=aws:/d", "s3://bucket?endpoint=https://s3.amazonaws.com", "/d"},
		{"s3://bucket/why??", "s3://bucket/why??", "/"},
		{"/data?anonymous", "/data?anonymous", "/"},
		{arg: "s3://bucket?anonymous=false"},
		{arg: "s3://bucket?profile=p:results"},
		{arg: "rclone:remote:/data"},
		{arg: "~no-such-user/r"},
		{arg: "dst:results"},
		{arg: "dst:"},
		{arg: "s3://bucket/dst:results"},
		{arg: ""},
		{arg: ":/train"},
		{arg: "s3://"},
		{arg: "s3:///key"},
		{arg: "gs://bucket"},
	} {
		got, err := ParseOut(tt.arg)
		if tt.external == "" {
			if err == nil {
				t.Errorf("ParseOut(%q) = %+v, want an error", tt.arg, got)
			}
			continue
		}
		if want := (Spec{Out: true, Path: tt.path, External: tt.external}); err != nil || got != want {
			t.Errorf("ParseOut(%q) = %#v, %v, want %#v", tt.arg, got, err, want)
		}
		if again, err := ParseOut(got.String()); err != nil || again != got {
			t.Errorf("ParseOut(%q) = %#v, %v, want %#v", got.String(), again, err, got)
		}
	}
}

func TestParseRefusesSecretsWithoutRepeatingThem(t *testing.T) {
	for _, arg := range []string{
		"s3://bucket?key=SECRET", "s3://bucket?endpoint=https://k:SECRET@host:/d", "s3://k:SECRET/x@bucket/a",
		"az://c/a?sv=1&sig=SECRET", "https://host/a?sig=SECRET", "rclone://:b2,key=SECRET:/d",
		"/d:s3://k:SECRET@bucket/a",
	} {
		if _, err := ParseIn(arg); err == nil || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("ParseIn(%q): %v", arg, err)
		}
	}
}

func TestCheck(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "a", "b")
	if err := Check(t.Context(), Spec{Path: "/", External: dir}, func(string) {}); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("missing source: %v", err)
	}
	for _, out := range []bool{true, false} {
		if err := Check(t.Context(), Spec{Out: out, Path: "/", External: dir}, func(string) {}); err != nil {
			t.Error(err)
		}
		if err := Check(t.Context(), Spec{Out: out, Path: "/", External: os.DevNull}, func(string) {}); err == nil {
			t.Errorf("out=%v: accepted a device", out)
		}
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("the destination holds %v, %v", left, err)
	}
}
