package store

import (
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"
)

func TestIdentityIncludesTheServer(t *testing.T) {
	const at = "s3://bucket/a?anonymous,endpoint="
	groups := [][]string{
		{at + "aws", at + "https://s3.eu-west-1.amazonaws.com,region=eu-west-1"},
		{at + "https://s3.us-gov-west-1.amazonaws.com"},
		{at + "https://site", at + "https://SITE:443/", at + "http://site"},
		{at + "https://site:9000"},
		{"gs://bucket/a", "gs://bucket/a/"},
		{"az://bucket/a"},
		{"rclone://bucket/a"},
		{"rclone://bucket//a"},
	}
	seen := map[string]bool{}
	for i, group := range groups {
		for _, address := range group {
			l, err := Resolve(t.Context(), address)
			seen[l.RealPath()] = true
			if err != nil || len(seen) != i+1 {
				t.Fatalf("%s is %s, %v; all: %v", address, l.RealPath(), err, seen)
			}
		}
	}
}

func TestRecordCannotRedirectCredentials(t *testing.T) {
	var contacted atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		contacted.Store(true)
		w.WriteHeader(http.StatusForbidden)
	}))
	defer server.Close()

	const keys = "\naws_access_key_id = k\naws_secret_access_key = s\n"
	config := t.TempDir() + "/config"
	t.Setenv("AWS_CONFIG_FILE", config)
	text := "[profile amazon]" + keys + "[profile site]\nendpoint_url = " + server.URL + keys
	if err := os.WriteFile(config, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}

	as := "s3://bucket?endpoint=" + server.URL + ",profile="
	for _, tt := range []struct {
		address, given string
		want           bool
	}{
		{as + "amazon", as + "site", false},
		{as + "amazon", as + "amazon", true},
		{"s3://bucket?profile=site", "", false},
		{"s3://bucket?profile=site", "s3://other?profile=site", true},
		{"s3://bucket?profile=site,requester-pays", "s3://other?profile=site", false},
		{"s3://bucket?anonymous,endpoint=" + server.URL, "", false},
	} {
		_, err := LocateRecorded(t.Context(), tt.address, strings.Fields(tt.given))
		if got := contacted.Swap(false); got != tt.want {
			t.Errorf("%+v: contacted: %v, %v", tt, got, err)
		}
	}
}
