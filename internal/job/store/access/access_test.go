package access

import (
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"
)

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
