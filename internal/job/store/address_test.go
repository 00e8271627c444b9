package store

import (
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
