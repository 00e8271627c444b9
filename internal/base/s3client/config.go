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
}

// Load returns the server that the AWS variables and the profile select. Access is anonymous if they name no source
// of credentials and the machine has no role. A source that fails is an error.
func Load(ctx context.Context) (Config, error) {
	shared, err := loadShared(ctx)
	if err != nil {
		return Config{}, err
	}
	c := Config{Endpoint: "https://s3.amazonaws.com", Region: shared.Region}
	nested := readS3Settings()
	if ignore, _, _ := config.GetIgnoreConfiguredEndpoints(ctx, shared.ConfigSources); !ignore {
		c.Endpoint = cmp.Or(findEndpoint(ctx, shared, "S3"), nested["endpoint_url"], c.Endpoint)
	}
	switch nested["addressing_style"] {
	case "path":
		c.Addressing = minio.BucketLookupPath
	case "virtual":
		c.Addressing = minio.BucketLookupDNS
	}
	if _, err = findKeys(ctx); errors.Is(err, errNoCredentials) {
		c.Anonymous = true
		err = nil
	}
	return c, err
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

func loadShared(ctx context.Context, options ...func(*config.LoadOptions) error) (aws.Config, error) {
	shared, err := config.LoadDefaultConfig(ctx, append(options,
		config.WithLogger(logging.Nop{}),
		config.WithSharedConfigFiles([]string{configFile()}),
		config.WithSharedCredentialsFiles([]string{credentialsFile()}))...)
	if err != nil {
		return shared, fmt.Errorf("read the AWS configuration: %v", err) // must not pass for a missing source
	}
	return shared, nil
}

// findEndpoint prefers variables to the profile, and in each the endpoint of the service to that of all.
func findEndpoint(ctx context.Context, shared aws.Config, service string) string {
	endpoint := cmp.Or(os.Getenv("AWS_ENDPOINT_URL_"+service), os.Getenv("AWS_ENDPOINT_URL"))
	for _, source := range shared.ConfigSources {
		if profile, ok := source.(config.SharedConfig); ok {
			own, _, _ := profile.GetServiceBaseEndpoint(ctx, service)
			endpoint = cmp.Or(endpoint, own, profile.BaseEndpoint)
		}
	}
	return endpoint
}

// readS3Settings returns the settings nested under the profile's "s3", which the aws command reads and the SDK does
// not. It leaves errors to the SDK.
func readS3Settings() map[string]string {
	file, err := ini.LoadSources(ini.LoadOptions{AllowNestedValues: true, SkipUnrecognizableLines: true}, configFile())
	if err != nil {
		return nil
	}
	section := "profile " + cmp.Or(os.Getenv("AWS_PROFILE"), os.Getenv("AWS_DEFAULT_PROFILE"), "default")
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
