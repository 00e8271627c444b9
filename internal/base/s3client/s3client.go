// Package s3client sets up the S3 clients of staging and of the metrics archive. The AWS SDK reads the configuration
// and finds credentials, so that both are those of the AWS tools.
package s3client

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strings"

	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// idleConns covers the concurrent requests of a staging node.
const idleConns = 128

// New returns a client with this process's credentials, certificate authorities and proxy. It renews credentials
// that expire or are refused, and retries requests that stall. A download that stalls fails, for the caller to resume.
func New(c Config) (*minio.Client, error) {
	u, err := url.Parse(c.Endpoint)

	// The client takes only a host, so a path would be dropped silently.
	if err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" || strings.Trim(u.Path, "/") != "" {
		return nil, fmt.Errorf("S3 endpoint %q is not http://HOST[:PORT] or https://HOST[:PORT]", c.Endpoint)
	}
	shared, err := loadShared(context.Background()) // only reads files
	if err != nil {
		return nil, err
	}
	o := &minio.Options{Secure: u.Scheme == "https", Region: c.Region, BucketLookup: c.Addressing}
	if o.Region == "" {
		o.Region = shared.Region
	}
	base, err := minio.DefaultTransport(o.Secure)
	if err != nil {
		return nil, err
	}
	base.MaxIdleConnsPerHost = idleConns

	// The SDK has read the site's CA bundle from the AWS configuration, which this client knows nothing of.
	if sdk, ok := shared.HTTPClient.(*awshttp.BuildableClient); ok && o.Secure {
		if bundle := sdk.GetTransport().TLSClientConfig.RootCAs; bundle != nil {
			base.TLSClientConfig.RootCAs = bundle
		}
	}

	// The client retries a failed round trip, and signs it again. Both wrappers use that, by turning a stall or a
	// refusal of old credentials into such a failure. Empty keys mean unsigned requests.
	o.Transport = headerTransport{&stallTransport{base: base}}
	o.Creds = credentials.NewStaticV4("", "", "")
	if !c.Anonymous {
		keys := &keyCache{find: findKeys, optional: c.OptionalKeys}
		o.Transport = renewingTransport{o.Transport, keys}
		o.Creds = credentials.New(keys)
	}
	return minio.New(u.Host, o)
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
