package spawn

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestParseHosts(t *testing.T) {
	file := filepath.Join(t.TempDir(), "hosts")
	if err := os.WriteFile(file, []byte("# rack 1\ncn[1-2] slots=4\n\ncn1:4\ngpu # last"), 0o644); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct{ arg, want, wantErr string }{
		{arg: "a,10.0.0.1,a", want: "a 10.0.0.1"},
		{arg: "cn[08-10,7],gpu1", want: "cn08 cn09 cn10 cn7 gpu1"},
		{arg: "me@cn[1-2],cn1", want: "me@cn1 me@cn2"},
		{arg: "-o@cn1", wantErr: "not a host name"},
		{arg: "cn1:22", wantErr: "--ssh"},
		{arg: "cn[9-10]", want: "cn9 cn10"},
		{arg: "r[1-2]n[1,3]-ib", want: "r1n1-ib r1n3-ib r2n1-ib r2n3-ib"},
		{arg: file, want: "cn1 cn2 gpu"},
		{arg: file + "x", wantErr: "no such file"},
		{arg: os.DevNull, wantErr: "no hosts"},
		{arg: "", wantErr: "not a host name"},
		{arg: "-oProxyCommand", wantErr: "not a host name"},
		{arg: "..,a", wantErr: "not a host name"},
		{arg: "cn[1-3", wantErr: "not a host name"},
		{arg: "cn[3-1]", wantErr: "ascending"},
		{arg: "cn[]", wantErr: "not a number"},
		{arg: "cn[1-4000000000]", wantErr: "more than"},
	} {
		hosts, err := ParseHosts(tt.arg)
		if got := strings.Join(hosts, " "); got != tt.want || (err == nil) != (tt.wantErr == "") ||
			err != nil && !strings.Contains(err.Error(), tt.wantErr) {
			t.Errorf("ParseHosts(%q) = %q, %v, want %q, %q", tt.arg, got, err, tt.want, tt.wantErr)
		}
	}
}
