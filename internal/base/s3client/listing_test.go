package s3client

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/minio/minio-go/v7"
)

// pageServer takes a continuation token for an index.
type pageServer []string

func (s pageServer) RoundTrip(r *http.Request) (*http.Response, error) {
	i, _ := strconv.Atoi(r.URL.Query().Get("continuation-token"))
	return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(strings.NewReader(s[i]))}, nil
}

// generatePage returns a response that is sometimes unusual or invalid.
func generatePage(r *rand.Rand, next int, isLast bool) string {
	pick := func(choices ...string) string { return choices[r.IntN(len(choices))] }
	element := func(name string, parts ...string) string {
		r.Shuffle(len(parts), func(i, j int) { parts[i], parts[j] = parts[j], parts[i] })
		name = pick("", "", "s3:") + name
		return "<" + name + ">" + strings.Join(parts, "") + "</" + name + ">" + pick("", "\n ", "<!-- c -->")
	}
	field := func(name string, values ...string) string {
		if r.IntN(100) == 0 {
			return element(name, pick("", " 7 ", "%zz", "a<b>c</b>d", "<a></b>", "&bad;", "\xff"))
		}
		return element(name, pick(values...))
	}

	parts := []string{
		element("IsTruncated", fmt.Sprint(!isLast)), element("NextContinuationToken", fmt.Sprint(next)),
		pick("", element("EncodingType", "url")), pick("", element("CommonPrefixes", field("Prefix", "d%20/"))),
	}
	for range r.IntN(6) {
		parts = append(parts, element("Contents",
			field("Key", "a", " é ", "a+b%2B", "&lt;&#13;\r\n", "a<![CDATA[</Key>]]>b<!-- c -->d"),
			field("ETag", `"1"`, "&quot;2-3&#34;", "4", `""5""`),
			field("Size", "0", "010", "-1", "5497558138880"),
			field("LastModified", "2020-01-02T03:04:05Z", "2021-01-02T03:04:05.678901+02:00"),
			pick("", "<StorageClass/>", field("StorageClass", "GLACIER")),
			pick("", element("Owner", field("ID", "1")), element("Other", field("Key", "k"), "<Contents/>"))))
	}
	page := pick("", `<?xml version="1.0" encoding="UTF-8"?>`) + element("ListBucketResult", parts...)
	if r.IntN(20) == 0 {
		return page[:r.IntN(len(page))]
	}
	return page
}

func TestListAgreesWithLibrary(t *testing.T) {
	const seeds = 1000
	split := 0
	for seed := range uint64(seeds) {
		r := rand.New(rand.NewPCG(seed, 0))
		pages := make(pageServer, 1+r.IntN(3))
		for i := range pages {
			pages[i] = generatePage(r, i+1, i == len(pages)-1)
		}
		if _, taken := splitPage([]byte(pages[0])); len(taken) > 0 {
			split++
		}
		c, err := minio.New("server", &minio.Options{Transport: listingTransport{pages}, Region: "none"})
		if err != nil {
			t.Fatal(err)
		}

		var got, want []string
		for o, err := range List(t.Context(), c, "bucket", minio.ListObjectsOptions{}) {
			got = append(got, fmt.Sprint(o, err))
		}
		for o := range c.ListObjectsIter(t.Context(), "bucket", minio.ListObjectsOptions{}) {
			want = append(want, fmt.Sprint(Object{o.Key, o.ETag, o.Size, o.LastModified, o.StorageClass}, o.Err))
		}
		if !slices.Equal(got, want) {
			t.Fatalf("seed %d: got %q, want %q from %q", seed, got, want, pages)
		}
	}
	if split < seeds/3 {
		t.Errorf("only %d of %d first pages were split", split, seeds)
	}
}
