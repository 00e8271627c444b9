package s3client

import (
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/minio/minio-go/v7/pkg/s3utils"
)

const amazonEndpoint = "https://s3.amazonaws.com"

// Settings are what the user has said about one location. The zero value leaves everything to the environment. None of
// them is a secret, since they appear on command lines and in messages.
type Settings struct {
	Profile       string
	Endpoint      string
	Region        string
	Anonymous     bool
	RequesterPays bool
}

// ParseSettings parses a list such as "profile=site,requester-pays". Errors do not repeat it, since the user may have
// tried to pass a key.
func ParseSettings(list string) (s Settings, _ error) {
	texts := map[string]*string{"profile": &s.Profile, "endpoint": &s.Endpoint, "region": &s.Region}
	flags := map[string]*bool{"anonymous": &s.Anonymous, "requester-pays": &s.RequesterPays}
	for setting := range strings.FieldsFuncSeq(list, func(r rune) bool { return r == ',' || r == '&' }) {
		name, value, _ := strings.Cut(setting, "=")
		switch {
		case flags[setting] != nil:
			*flags[setting] = true
		case texts[name] == nil || value == "":
			return s, errors.New("the settings are profile=NAME, endpoint=URL, region=NAME, anonymous and " +
				"requester-pays; if the question mark is part of the name, append another")
		case *texts[name] != "":
			return s, fmt.Errorf("%s is given twice", name)
		case name != "endpoint" && strings.Contains(value, ":"):
			return s, fmt.Errorf("%s has a colon; the directory in BenchFS must start with a slash", name)
		default:
			*texts[name] = value
		}
	}

	if s.Anonymous && s.RequesterPays {
		return s, errors.New("requester-pays needs credentials, so it excludes anonymous")
	}
	if s.Endpoint == "aws" {
		s.Endpoint = amazonEndpoint
	}
	if s.Endpoint == "" {
		return s, nil
	}
	_, err := parseEndpoint(s.Endpoint)
	return s, err
}

// String returns the list that parses to s.
func (s Settings) String() string {
	var list []string
	for _, text := range [][2]string{{"profile", s.Profile}, {"endpoint", s.Endpoint}, {"region", s.Region}} {
		if text[1] != "" {
			list = append(list, text[0]+"="+text[1])
		}
	}
	if s.Anonymous {
		list = append(list, "anonymous")
	}
	if s.RequesterPays {
		list = append(list, "requester-pays")
	}
	return strings.Join(list, ",")
}

func parseEndpoint(endpoint string) (*url.URL, error) {
	if strings.Contains(endpoint, "@") {
		return nil, errors.New("an S3 endpoint must not hold credentials; put them into a profile")
	}

	// The client takes only a host, so a path would be dropped silently.
	u, err := url.Parse(endpoint)
	if err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" || strings.Trim(u.Path, "/") != "" {
		return nil, fmt.Errorf("S3 endpoint %q is not http://HOST[:PORT] or https://HOST[:PORT]", endpoint)
	}
	return u, nil
}

// IdentifyServer returns a name that is the same for all spellings of an endpoint. It knows no aliases in DNS.
func IdentifyServer(endpoint string) string {
	u, err := parseEndpoint(strings.ToLower(endpoint))
	if err != nil {
		return endpoint
	}
	defaultPorts := map[string]string{"http": ":80", "https": ":443"}
	u.Host = strings.TrimSuffix(u.Host, defaultPorts[u.Scheme])

	// Amazon's regions share their buckets' names and their credentials, except in China and the GovCloud.
	isGlobal := strings.HasSuffix(u.Host, ".amazonaws.com") && !strings.Contains(u.Host, "-gov-")
	if s3utils.IsAmazonEndpoint(*u) && isGlobal {
		return "s3.amazonaws.com"
	}
	return u.Host
}
