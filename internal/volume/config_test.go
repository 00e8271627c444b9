package client

import (
	"io/fs"
	"slices"
	"syscall"
	"testing"
)

func TestAddresses(t *testing.T) {
	tests := []struct {
		env  string
		want []string // nil = refused
	}{
		{"", []string{"127.0.0.1:50051"}},
		{"a", []string{"a:50051"}},
		{"a:1, b ,a:1,", []string{"a:1", "b:50051"}},
		{"::1", []string{"[::1]:50051"}},
		{"[::1]:7", []string{"[::1]:7"}},
		{",", nil},
		{"http://a", nil},
	}
	for _, tt := range tests {
		t.Run(tt.env, func(t *testing.T) {
			t.Setenv("BENCHFS_SERVER", tt.env)
			got, err := Config{}.withDefaults().addresses()
			if !slices.Equal(got, tt.want) || (err == nil) != (tt.want != nil) {
				t.Errorf("addresses() = %v, %v, want %v", got, err, tt.want)
			}
		})
	}
}

func TestProcessUmask(t *testing.T) {
	old := syscall.Umask(0o27)
	defer syscall.Umask(old)
	if got := *processUmask(); got != 0o27 {
		t.Errorf("processUmask() = %o, want 27", got)
	}
}

func TestModes(t *testing.T) {
	for _, m := range []fs.FileMode{0o644, 0o777 | fs.ModeSetuid, 0o2 | fs.ModeSetgid | fs.ModeSticky} {
		if got := fileMode(permBits(m) | syscall.S_IFREG); got != m {
			t.Errorf("%v comes back as %v", m, got)
		}
	}
	if got := fileMode(syscall.S_IFCHR | 0o600); got != fs.ModeDevice|fs.ModeCharDevice|0o600 {
		t.Errorf("character device = %v", got)
	}
}
