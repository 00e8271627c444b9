package e2e

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/tier"
)

// flipByte corrupts a file as failing storage would, without a trace in its size or mtime.
func flipByte(t *testing.T, name string, off int) {
	t.Helper()
	info, err := os.Stat(name)
	mustSucceed(t, err)
	data := []byte(readFile(t, name))
	data[off] ^= 1
	mustSucceed(t, os.WriteFile(name, data, 0), os.Chtimes(name, info.ModTime(), info.ModTime()))
}

// The earlier job patches and renames its file. The later one finds the user's files too, and all are then touched.
func TestRestoreGoesByContents(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out", `cd out; head -c 9M /dev/urandom >tmp; benchfs drain wait
		echo more >>tmp; mv tmp model; echo 1 | tee bad edited old; echo 1 >$H/out/theirs; touch $H/out/empty`)
	flipByte(t, j.dir+"/out/bad", 0)
	flipByte(t, j.dir+"/out/model", 5<<20)
	sh(t, j.dir, "echo 2 >out/edited; touch -d 2001-01-01 out/edited")

	log := j.runScript(0, "--drain out:/out", `cd out; fails Input/output cat bad; fails Input/output md5sum model
		fails Input/output dd if=edited of=bad conv=notrunc oflag=append
		touch -d 2002-02-02 $H/out/*; cmp -i 8M model $H/out/model; fails Input/output md5sum model
		[ $(cat edited) = 2 ]; echo 2 >>theirs; rm old empty; benchfs drain wait
		[ "$(echo $(ls $H/out) $(cat $H/out/theirs))" = "bad edited model theirs 1 2" ]; rm $H/out/edited`)
	j.expect("log", "out/bad': its contents differ from the checksums")
	if strings.Contains(log, "conflict") || strings.Contains(log, "lost:") {
		t.Error("the job reports a conflict or a loss")
	}
}

// A file that is mostly holes is copied before the command starts.
func TestRestoreVerifiesItsCopies(t *testing.T) {
	NeedMount(t)
	tier.Require(t, tier.Long)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out", `echo 1 >out/db; truncate -s 1T out/db; echo 1 >>out/db`)
	j.runScript(0, "--drain out:/out", `echo 2 >>out/db`)
	sh(t, j.dir, "touch -r out/db time; echo 0 | dd of=out/db conv=notrunc; touch -r time out/db")
	j.runScript(1, "--drain out:/out", `true`)
	j.expect("log", "its contents differ from the checksums")

	sh(t, j.dir, "touch out/db")
	j.runScript(0, "--drain out:/out", `[ $(head -n1 out/db) = 0 ]`)
}

// A large file of the user has no checksums, so a new mtime must count as a change.
func TestRestoreNeverMixesVersions(t *testing.T) {
	NeedMount(t)
	tier.Require(t, tier.Long)
	j := newLocalJob(t)
	j.runScript(0, "", `mkdir -p $H/out; yes | head -c 130M >$H/out/large; yes | head -c 100M >$H/out/small`)
	j.runScript(0, "--drain out:/out", `cd out
		for f in large small; do
			head -c 1 $f; printf n | dd of=$H/out/$f bs=1M seek=99 conv=notrunc; fails Input/output md5sum $f
		done`)
}

func TestRestoreFromS3GoesByContents(t *testing.T) {
	NeedMount(t)
	tier.Require(t, tier.Long)
	j := newLocalJob(t)
	endpoint, _ := s3server.StartWithKeys(t, "tester", "test-secret")

	// The proxy corrupts one object, and changes the ETag of another as a copy onto itself can.
	var isCorrupt atomic.Bool
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: strings.TrimPrefix(endpoint, "http://")})
	proxy.ModifyResponse = func(r *http.Response) error {
		if _, err := os.Stat(j.dir + "/touched"); err == nil && strings.HasSuffix(r.Request.URL.Path, "/run/good") {
			r.Header.Set("ETag", `"touched"`)
		}
		if !isCorrupt.Load() || r.Request.Method != http.MethodGet || !strings.HasSuffix(r.Request.URL.Path, "/bad") {
			return nil
		}

		defer r.Body.Close()
		data, err := io.ReadAll(r.Body)
		if len(data) > 0 {
			data[0] ^= 1
		}
		r.Body = io.NopCloser(bytes.NewReader(data))
		return err
	}
	server := httptest.NewServer(proxy)
	defer server.Close()

	env := "AWS_ENDPOINT_URL=" + server.URL + " AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=test-secret"
	flags := "--drain s3://" + s3server.Bucket + "/run:/out"
	j.startScript(env, flags, `cd out; head -c 33M /dev/urandom >good; echo 1 >bad; benchfs drain wait
		echo more >>good; md5sum good >$H/sum`)
	j.wait(0)

	isCorrupt.Store(true)
	j.startScript(env, flags, `cd out; touch $H/touched; md5sum -c $H/sum; fails Input/output cat bad; rm good`)
	if log := j.wait(0); strings.Contains(log, "conflict") {
		t.Error("the job reports a conflict")
	}
	j.expect("log", "run/bad': its contents differ from the checksums")
}
