package s3client

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
)

func TestEndpoints(t *testing.T) {
	setUpHome(t, "")
	for endpoint, ok := range map[string]bool{
		"http://host:9000": true, "https://host/": true,
		"host:9000": false, "ftp://host": false, "http://host/b": false,
	} {
		if _, err := New(Config{Endpoint: endpoint}); (err == nil) != ok {
			t.Errorf("New(%q) = %v", endpoint, err)
		}
	}
}

// setUpHome replaces the user's AWS configuration.
func setUpHome(t *testing.T, config string, env ...string) {
	t.Helper()
	for _, entry := range os.Environ() {
		if name, _, _ := strings.Cut(entry, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	home := t.TempDir()
	t.Chdir(home)
	for _, entry := range append(env, "HOME="+home, "AWS_EC2_METADATA_DISABLED=true") {
		name, value, _ := strings.Cut(entry, "=")
		t.Setenv(name, value)
	}
	writeFile(t, ".aws/config", config)
}

func writeFile(t *testing.T, name, text string) {
	t.Helper()
	if err := errors.Join(os.MkdirAll(".aws", 0o700), os.WriteFile(name, []byte(text), 0o600)); err != nil {
		t.Fatal(err)
	}
}

func TestLoad(t *testing.T) {
	const profiles = `[profile site]
region = campus
endpoint_url = http://site
[profile split]
endpoint_url = http://site
services = own
[services own]
s3 =
  endpoint_url = http://own
[profile nested]
s3 =
  endpoint_url = http://nested
  addressing_style = virtual
[profile failing]
credential_process = false
`
	for env, want := range map[string]string{
		"":                    "https://s3.amazonaws.com  0 true",
		"AWS_PROFILE=site":    "http://site campus",
		"AWS_PROFILE=split":   "http://own",
		"AWS_PROFILE=nested":  "http://nested  1",
		"AWS_PROFILE=typo":    "read the AWS configuration",
		"AWS_PROFILE=failing": "get AWS credentials",

		"AWS_PROFILE=split AWS_ENDPOINT_URL=http://all AWS_REGION=r": "http://all r",
		"AWS_ENDPOINT_URL=http://all AWS_ENDPOINT_URL_S3=http://s3":  "http://s3",
		"AWS_PROFILE=site AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true":  "amazonaws",
	} {
		setUpHome(t, profiles, strings.Fields(env)...)
		if got := fmt.Sprint(load(t, "")); !strings.Contains(got, want) {
			t.Errorf("%s: %s, want %s", env, got, want)
		}
	}
}

// serveKey serves STS, and a bucket that accepts only the access key "good".
func serveKey(w http.ResponseWriter, r *http.Request) {
	if action := r.PostFormValue("Action"); action != "" {
		fmt.Fprintf(w, "<R><%sResult><Credentials><AccessKeyId>good</AccessKeyId><SecretAccessKey>s</SecretAccessKey>"+
			"<SessionToken>t</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>"+
			"</Credentials></%[1]sResult></R>", action)
	} else if !strings.Contains(r.Header.Get("Authorization"), "=good/") {
		w.WriteHeader(http.StatusForbidden)
	}
}

func TestCredentialSources(t *testing.T) {
	server := httptest.NewTLSServer(http.HandlerFunc(serveKey))
	defer server.Close()
	const keys = "aws_secret_access_key = s\naws_access_key_id = "
	const role = "role_arn = arn:aws:iam::123456789012:role/r\n"
	for name, profile := range map[string]string{
		"process":      "credential_process = cat token",
		"role":         role + "source_profile = base\n[profile base]\n" + keys + "base",
		"web identity": role + "web_identity_token_file = token",
		"rewritten":    keys + "old",
	} {
		setUpHome(t, "[default]\nregion = r\nca_bundle = ca\nendpoint_url = "+server.URL+"\n"+profile)
		writeFile(t, "ca", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
		writeFile(t, "token", `{"Version": 1, "AccessKeyId": "good", "SecretAccessKey": "s"}`)
		config, loadErr := load(t, "")
		c, err := New(config)
		if loadErr != nil || err != nil {
			t.Fatal(name, loadErr, err)
		}
		if name == "rewritten" {
			if v, err := c.GetCreds(); v.AccessKeyID != "old" {
				t.Errorf("first key: %q, %v", v.AccessKeyID, err)
			}
			writeFile(t, ".aws/credentials", "[default]\n"+keys+"good")
		}
		if _, err := c.BucketExists(t.Context(), "bucket"); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestKeysAreRenewedBeforeTheyExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var offer string
		c := keyCache{optional: true, find: func(context.Context) (aws.Credentials, error) {
			if offer == "" {
				return aws.Credentials{}, errNoCredentials
			}
			end := time.Now().Add(time.Hour)
			return aws.Credentials{AccessKeyID: offer, SecretAccessKey: "s", CanExpire: true, Expires: end}, nil
		}}
		for i, step := range []struct {
			minutes     time.Duration
			offer, want string
		}{{0, "", ""}, {1, "a", "a"}, {50, "b", "a"}, {6, "", "a"}, {3, "b", "b"}} {
			time.Sleep(step.minutes * time.Minute)
			offer = step.offer
			if v, err := c.Retrieve(); err != nil || v.AccessKeyID != step.want {
				t.Errorf("step %d: key %q, %v, want %q", i, v.AccessKeyID, err, step.want)
			}
		}
	})
}

func TestEnviron(t *testing.T) {
	setUpHome(t, "", "https_proxy=http://proxy", "AWS_CA_BUNDLE=ca")
	home := os.Getenv("HOME")
	for _, want := range []string{
		"https_proxy=http://proxy", "AWS_CA_BUNDLE=" + home + "/ca", "AWS_CONFIG_FILE=" + home + "/.aws/config",
	} {
		if !slices.Contains(Environ(), want) {
			t.Errorf("%s is missing", want)
		}
	}
}
