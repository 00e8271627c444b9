// Package s3client sets up the S3 clients of staging and of the metrics archive. The AWS SDK reads the configuration
// and finds credentials, so that both are those of the AWS tools.
package s3client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// idleConns covers the concurrent requests of a staging node.
const idleConns = 128

// New returns a client with this process's credentials, certificate authorities and proxy. It renews credentials
// that expire or are refused, and retries requests that stall. A download that stalls fails, for the caller to resume.
func New(c Config) (*minio.Client, error) {
	if c.Remote != "" {
		return newRcloneClient(c.Remote)
	}
	u, err := parseEndpoint(c.Endpoint)
	if err != nil {
		return nil, err
	}
	shared, err := loadShared(context.Background(), c.Profile) // only reads files
	if err != nil {
		return nil, err
	}
	o := &minio.Options{Secure: u.Scheme == "https", Region: c.Region, BucketLookup: c.Addressing}
	if o.Region == "" && !c.OwnServer {
		o.Region = shared.Region
	}
	base, err := minio.DefaultTransport(o.Secure)
	if err != nil {
		return nil, err
	}
	base.MaxIdleConnsPerHost = idleConns
	if o.Secure {
		if err := applyBundles(base.TLSClientConfig, shared, c.OwnServer); err != nil {
			return nil, err
		}
	}

	// The client retries a failed round trip, and signs it again. Both wrappers use that, by turning a stall or a
	// refusal of old credentials into such a failure. Empty keys mean unsigned requests.
	o.Transport = headerTransport{&stallTransport{base: throttleTransport{base}}}
	o.Creds = credentials.NewStaticV4("", "", "")
	if !c.Anonymous {
		find := func(ctx context.Context) (aws.Credentials, error) { return findKeys(ctx, c.Profile) }
		keys := &keyCache{find: find, optional: c.OptionalKeys}
		o.Transport = renewingTransport{o.Transport, keys}
		if c.RequesterPays {
			o.Transport = payerTransport{o.Transport, keys}
		}
		o.Creds = credentials.New(keys)
	}
	return minio.New(u.Host, o)
}

// applyBundles sets the certificate authorities of the AWS configuration, which the client library knows nothing of.
func applyBundles(config *tls.Config, shared aws.Config, ownServer bool) error {
	// As for the aws command, a bundle replaces the system's authorities. But the site's must not lock out Amazon.
	bundles := []string{os.Getenv("AWS_CA_BUNDLE"), findProfile(shared).CustomCABundle}
	bundles = slices.DeleteFunc(bundles, func(name string) bool { return name == "" })
	if len(bundles) == 0 {
		return nil
	}
	config.RootCAs = x509.NewCertPool()
	if !ownServer {
		bundles = bundles[:1]
	} else if system, err := x509.SystemCertPool(); err == nil {
		config.RootCAs = system
	}

	for _, name := range bundles {
		text, err := os.ReadFile(name)
		if err != nil {
			return fmt.Errorf("read the CA bundle: %v", err) // must not pass for a missing source
		}
		config.RootCAs.AppendCertsFromPEM(text)
	}
	return nil
}

// FindRegion queries the server for the region of a bucket. It is the one request that the client does not retry.
func FindRegion(ctx context.Context, c *minio.Client, bucket string) (region string, err error) {
	for range 3 {
		region, err = c.GetBucketLocation(ctx, bucket)
		if !errors.As(err, new(*url.Error)) {
			break
		}
	}
	return region, err
}
