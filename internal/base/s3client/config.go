package s3client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/smithy-go/logging"
	"github.com/minio/minio-go/v7"
	"gopkg.in/ini.v1"
)

// Config selects a server. It holds no credentials, so it may be sent to other nodes.
type Config struct {
	Endpoint   string // http://HOST[:PORT] or https://HOST[:PORT]
	Region     string // if empty, the configured one; without that, the server is queried for it
	Addressing minio.BucketLookupType
	Anonymous  bool // requests are not signed
	// OptionalKeys sends unsigned requests for as long as there are no credentials, instead of failing them.
	OptionalKeys bool

	// Profile, if set, is the only source of credentials, whatever the environment says.
	Profile       string `json:",omitempty"`
	RequesterPays bool   `json:",omitempty"`
	// OwnServer means that the environment may describe another server, so that its region does not apply, and its
	// certificate authorities are not the only ones.
	OwnServer bool `json:",omitempty"`

	// Remote, if set, is a remote of rclone that is read instead, and no other field applies.
	Remote string `json:",omitempty"`
}

// Select returns the server that the settings, the AWS variables and the profile select. It only reads files. It fails
// if credentials could go to a server that they are not meant for.
func Select(ctx context.Context, s Settings) (Config, error) {
	shared, err := loadShared(ctx, s.Profile)
	if err != nil {
		return Config{}, err
	}
	c := Config{Region: shared.Region, Anonymous: s.Anonymous, Profile: s.Profile, RequesterPays: s.RequesterPays}
	nested := readS3Settings(s.Profile)
	switch nested["addressing_style"] {
	case "path":
		c.Addressing = minio.BucketLookupPath
	case "virtual":
		c.Addressing = minio.BucketLookupDNS
	}
	configured := findEndpoint(ctx, shared, s.Profile, "S3", nested["endpoint_url"])
	c.Endpoint = cmp.Or(s.Endpoint, configured, amazonEndpoint)
	if _, err := parseEndpoint(c.Endpoint); err != nil {
		return Config{}, err
	}

	switch {
	case s.Profile != "":
		// The aws command would use the variable's server, but that may be there for another location.
		if s.Endpoint == "" && configured == "" && findEndpoint(ctx, shared, "", "S3", "") != "" {
			return Config{}, fmt.Errorf("profile %s has no endpoint_url, and may be for Amazon or for the server of "+
				"AWS_ENDPOINT_URL; add the setting endpoint=aws or endpoint=URL", s.Profile)
		}
		c.OwnServer = true
		c.Region = findProfile(shared).Region
	case IdentifyServer(c.Endpoint) == IdentifyServer(cmp.Or(configured, amazonEndpoint)):
	case s.Anonymous:
		c = Config{Endpoint: c.Endpoint, Anonymous: true, OwnServer: true}
	default:
		return Config{}, fmt.Errorf("the default AWS credentials are not configured for %s; "+
			"add the setting profile=NAME or anonymous, or set AWS_ENDPOINT_URL", c.Endpoint)
	}
	c.Region = cmp.Or(s.Region, c.Region)
	return c, nil
}

// CheckCredentials makes access anonymous if the configuration names no source of credentials and the machine has no
// role. A source that fails is an error.
func (c *Config) CheckCredentials(ctx context.Context) error {
	if c.Anonymous {
		return nil
	}

	_, err := findKeys(ctx, c.Profile)
	if errors.Is(err, errNoCredentials) && !c.RequesterPays {
		c.Anonymous = true
		return nil
	}
	return err
}

func configFile() string {
	if name := os.Getenv("AWS_CONFIG_FILE"); name != "" {
		return name
	}
	return config.DefaultSharedConfigFilename()
}

func credentialsFile() string {
	if name := os.Getenv("AWS_SHARED_CREDENTIALS_FILE"); name != "" {
		return name
	}
	return config.DefaultSharedCredentialsFilename()
}

// loadShared reads the configuration. Here and below, an empty profile is the one that the environment selects.
func loadShared(ctx context.Context, profile string, options ...func(*config.LoadOptions) error) (aws.Config, error) {
	shared, err := config.LoadDefaultConfig(ctx, append(options,
		config.WithSharedConfigProfile(profile),
		config.WithLogger(logging.Nop{}),
		config.WithSharedConfigFiles([]string{configFile()}),
		config.WithSharedCredentialsFiles([]string{credentialsFile()}))...)
	if err != nil {
		return shared, fmt.Errorf("read the AWS configuration: %v", err) // must not pass for a missing source
	}
	return shared, nil
}

func findProfile(shared aws.Config) config.SharedConfig {
	for _, source := range shared.ConfigSources {
		if profile, ok := source.(config.SharedConfig); ok {
			return profile
		}
	}
	return config.SharedConfig{}
}

// findEndpoint prefers variables to the profile, and in each the endpoint of the service to that of all. A location's
// own profile is not subject to variables, since they are there for the other locations.
func findEndpoint(ctx context.Context, shared aws.Config, profile, service, fallback string) string {
	section := findProfile(shared)
	own, _, _ := section.GetServiceBaseEndpoint(ctx, service)
	endpoint := cmp.Or(own, section.BaseEndpoint, fallback)
	if profile != "" {
		return endpoint
	}

	if ignore, _, _ := config.GetIgnoreConfiguredEndpoints(ctx, shared.ConfigSources); ignore {
		return ""
	}
	return cmp.Or(os.Getenv("AWS_ENDPOINT_URL_"+service), os.Getenv("AWS_ENDPOINT_URL"), endpoint)
}

// readS3Settings returns the settings nested under the profile's "s3", which the aws command reads and the SDK does
// not. It leaves errors to the SDK.
func readS3Settings(profile string) map[string]string {
	file, err := ini.LoadSources(ini.LoadOptions{AllowNestedValues: true, SkipUnrecognizableLines: true}, configFile())
	if err != nil {
		return nil
	}
	section := "profile " + cmp.Or(profile, os.Getenv("AWS_PROFILE"), os.Getenv("AWS_DEFAULT_PROFILE"), "default")
	if section == "profile default" && !file.HasSection(section) {
		section = "default"
	}
	settings := map[string]string{}
	for _, line := range file.Section(section).Key("s3").NestedValues() {
		name, value, _ := strings.Cut(line, "=")
		settings[strings.TrimSpace(name)] = strings.TrimSpace(value)
	}
	return settings
}

// Environ returns the entries that give a process with another environment and working directory the same access.
func Environ() (env []string) {
	network := []string{"HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"}
	all := os.Environ()
	files := map[string]string{"AWS_CONFIG_FILE": configFile(), "AWS_SHARED_CREDENTIALS_FILE": credentialsFile()}
	for name, file := range files {
		if _, err := os.Stat(file); err == nil && os.Getenv(name) == "" {
			all = append(all, name+"="+file)
		}
	}
	for _, entry := range all {
		name, value, _ := strings.Cut(entry, "=")
		if !strings.HasPrefix(name, "AWS_") && !slices.Contains(network, strings.ToUpper(name)) {
			continue
		}
		isPath := value != "" && (strings.HasSuffix(name, "_FILE") || name == "AWS_CA_BUNDLE")
		if abs, err := filepath.Abs(value); err == nil && isPath {
			value = abs
		}
		env = append(env, name+"="+value)
	}
	return env
}
