package s3client

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func load(t *testing.T, list string) (Config, error) {
	settings, err := ParseSettings(list)
	if err != nil {
		return Config{}, err
	}
	c, err := Select(t.Context(), settings)
	if err == nil {
		err = c.CheckCredentials(t.Context())
	}
	return c, err
}

func TestSettingsOverrideTheEnvironment(t *testing.T) {
	const keys = "\naws_access_key_id = k\naws_secret_access_key = s\n"
	setUpHome(t, "[profile site]\nregion = campus\nendpoint_url = http://site"+keys+"[profile bare]"+keys+
		"[profile none]\n[profile chatty]\ncredential_process = echo SECRET",
		"AWS_ENDPOINT_URL=http://env", "AWS_REGION=r", "AWS_ACCESS_KEY_ID=k", "AWS_SECRET_ACCESS_KEY=s")
	for list, want := range map[string]string{
		"":                          "http://env r 0 false",
		"region=x":                  "http://env x 0 false",
		"anonymous":                 "http://env r 0 true",
		"endpoint=http://ENV:80/":   "http://ENV:80/ r 0 false",
		"endpoint=aws&anonymous":    "https://s3.amazonaws.com  0 true",
		"profile=site":              "http://site campus 0 false",
		"profile=bare,endpoint=aws": "https://s3.amazonaws.com  0 false",

		"endpoint=aws":             "not configured for",
		"profile=bare":             "has no endpoint_url",
		"profile=typo":             "read the AWS configuration",
		"profile=a,profile=b":      "twice",
		"anonymous,requester-pays": "needs credentials",
		"profile=none,endpoint=aws,requester-pays": "found no AWS credentials",
		"profile=chatty,endpoint=aws":              "credential_process",
		"endpoint=http://k:SECRET@host":            "must not hold credentials",
		"key=SECRET":                               "the settings are",
	} {
		if got := fmt.Sprint(load(t, list)); !strings.Contains(got, want) || strings.Contains(got, "SECRET") {
			t.Errorf("%s: %s, want %s", list, got, want)
		}
	}
}

func TestRoleIsAssumedAtItsProfilesServer(t *testing.T) {
	own := httptest.NewServer(http.HandlerFunc(serveKey))
	defer own.Close()
	other := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("the environment's server got a request")
	}))
	defer other.Close()

	profile := "[profile p]\nrole_arn = arn:aws:iam::123456789012:role/r\nendpoint_url = " + own.URL + "\n"
	for _, variable := range []string{"AWS_ENDPOINT_URL=", "AWS_ENDPOINT_URL_STS="} {
		for _, source := range []string{
			"web_identity_token_file = .aws/config",
			"source_profile = base\n[profile base]\naws_access_key_id = k\naws_secret_access_key = s",
		} {
			setUpHome(t, profile+source, variable+other.URL)
			if keys, err := findKeys(t.Context(), "p"); keys.AccessKeyID != "good" {
				t.Errorf("%s with %s: key %q, %v", source, variable, keys.AccessKeyID, err)
			}
		}
	}
}
