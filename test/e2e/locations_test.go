package e2e

import (
	"fmt"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/test/support/s3server"
)

// bareSSH is a script that starts an agent like ssh: with another environment and working directory.
const bareSSH = `for a; do :; done; cd /; exec env -i TMPDIR=$TMPDIR sh -c "set +e; $a"`

// guardServer returns the URL of a proxy that fails the test unless each request's signature matches a pattern.
func guardServer(t *testing.T, s3 *minio.Client, pattern string) string {
	want := regexp.MustCompile(pattern)
	p := httptest.NewServer(&httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		r.Out.URL.Scheme = "http"
		r.Out.URL.Host = s3.EndpointURL().Host
		if got := r.In.Header.Get("Authorization"); !want.MatchString(got) {
			t.Errorf("%s %s is signed with %q, want %s", r.In.Method, r.In.URL, got, want)
		}
	}})
	t.Cleanup(p.Close)
	return p.URL
}

// The two servers have different keys, and buckets of the same name. The environment describes the first.
func TestLocationsOnTwoServers(t *testing.T) {
	NeedMount(t)
	const secret = "must-stay-secret"
	j := newLocalJob(t)
	_, first := s3server.StartWithKeys(t, "first", secret+"1")
	_, second := s3server.StartWithKeys(t, "second", secret+"2")
	mustSucceed(t, first.SetBucketPolicy(t.Context(), s3server.Bucket, `{"Version": "2012-10-17", "Statement": [{
		"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::`+s3server.Bucket+`*"}]}`))
	_, err := first.FPutObject(t.Context(), s3server.Bucket, "set/a", j.dir+"/in/a", minio.PutObjectOptions{})
	mustSucceed(t, err)

	site := guardServer(t, second, `=second/\d+/campus/.*x-amz-request-payer`)
	config := "[profile site]\nendpoint_url = " + site + "\naws_access_key_id = second\naws_secret_access_key = "
	mustSucceed(t, os.WriteFile(j.dir+"/config", []byte(config+secret+"2"), 0o600))
	mustSucceed(t, os.WriteFile(j.dir+"/ssh", []byte(bareSSH), 0o600))
	env := fmt.Sprintf("AWS_CONFIG_FILE=config AWS_ENDPOINT_URL=%s AWS_REGION=home AWS_ACCESS_KEY_ID=first "+
		"AWS_SECRET_ACCESS_KEY=%s1 ", guardServer(t, first, `=first/\d+/home/`), secret)
	set := stageBucket + "set"
	public := set + "?endpoint=" + guardServer(t, first, "^$")
	drained := set + "?profile=site,region=campus,requester-pays"
	peer := strings.Replace(drained, "?", "3?", 1)

	j.startScript(env, "--hosts localhost --ssh 'sh ssh' --report report --attach "+public+",anonymous:/data "+
		"--stage-in "+set+":/in --drain "+drained+":/out --stage-out "+set+"2:/in", `
		cmp data/a $H/in/a; cmp in/a $H/in/a; [ ! -e out/a ]
		head -c 17M /dev/urandom >out/large; : >out/gone; benchfs drain wait; rm out/gone; benchfs drain wait
		export AWS_CONFIG_FILE=$H/config; benchfs stage in `+drained+`:/back; diff -r out back
		cat /proc/[1-9]*/cmdline >$H/commands || :

		export BENCHFS_FAILPOINTS=publish.step.before=kill
		! benchfs stage out `+peer+`:/in `+set+`3:/in || exit 1
		unset BENCHFS_FAILPOINTS; fails 'also involves' benchfs drain recover `+set+`3
		benchfs drain recover `+set+`3 --with `+peer)
	j.wait(0)
	for _, name := range []string{"log", "report", "commands"} {
		if strings.Contains(j.read(name), secret) {
			t.Errorf("%s has a secret key", name)
		}
	}
	for s3, keys := range map[*minio.Client][]string{first: {"set2/a", "set3/a"}, second: {"set/large", "set3/a"}} {
		for _, key := range keys {
			if _, err := s3.StatObject(t.Context(), s3server.Bucket, key, minio.StatObjectOptions{}); err != nil {
				t.Errorf("%s: %v", key, err)
			}
		}
	}

	run := "env " + env + "benchfs run "
	j.run(1, run+"--stage-in "+public+" -- true")
	j.expect("log", "credentials are not configured for")
	j.run(1, run+"--drain "+drained+":/out --stage-out "+set+"/sub?profile=site,endpoint="+site+" -- true")
	j.expect("log", "overlaps")
}
