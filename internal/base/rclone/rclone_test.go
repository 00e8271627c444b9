package rclone

import (
	"errors"
	"net/url"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

func TestPagesHaveEachKeyOnce(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		names := rapid.SliceOfDistinct(rapid.StringMatching(`[a+% .ü]{1,3}/?`), rapid.ID).Draw(t, "names")
		prefix := rapid.StringMatching(`d/[a+]?`).Draw(t, "prefix")
		limit := rapid.IntRange(1, 4).Draw(t, "limit")
		var items []item
		var want, got []string
		for _, name := range slices.Sorted(slices.Values(names)) {
			items = append(items, item{Name: name, IsDir: strings.HasSuffix(name, "/")})
			if strings.HasPrefix("d/"+name, prefix) {
				want = append(want, url.QueryEscape("d/"+name))
			}
		}

		for page := (listResult{IsTruncated: true}); page.IsTruncated; {
			after, _ := url.QueryUnescape(page.NextContinuationToken)
			page = selectPage(items, prefix, after, limit)
			for _, o := range page.Contents {
				got = append(got, o.Key)
			}
			for _, p := range page.CommonPrefixes {
				got = append(got, p.Prefix)
			}
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Fatalf("listed %q, want %q", got, want)
		}
	})
}

func TestMessagesHoldNoSecrets(t *testing.T) {
	got := describeExit(errors.New("exit status 1"), `Get "https://me:SECRET@host/c?sv=1&sig=SECRET": refused`).Error()
	if strings.Contains(got, "SECRET") || !strings.Contains(got, `https://host/c\": refused`) {
		t.Error(got)
	}
}
