package store

import (
	"net/url"
	"path"

	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// Location is what any host needs in order to open the same store. It survives a round trip through JSON, and holds no
// credentials.
type Location struct {
	Path     RawString         // an absolute path, or a URL without settings and without a final slash
	Settings s3client.Settings `json:",omitzero"` // as in the address
	S3       s3client.Config   `json:",omitzero"` // what they and the environment have selected
}

// String returns the path or URL.
func (l Location) String() string { return string(l.Path) }

// IsS3 reports whether l is opened as a bucket. That includes what is read through rclone.
func (l Location) IsS3() bool { return FindScheme(l.String()) != "" }

// RealPath returns a clean path that is the same for all spellings of l. It is for comparisons only.
func (l Location) RealPath() string {
	if l.IsS3() {
		// Two servers can have buckets of the same name.
		bucket, prefix := l.SplitBucket()
		server := l.S3.Remote
		if server == "" {
			server = s3client.IdentifyServer(l.S3.Endpoint)
		}
		return path.Join("s3:"+url.PathEscape(server), bucket, prefix)
	}
	return filetree.RealPath(l.String())
}
