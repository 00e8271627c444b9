package store

import (
	"context"
	"errors"
	"io/fs"
	"regexp"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/benchfs/benchfs/internal/base/rclone"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// An address is how the user names a location: an absolute path, or SCHEME://NAME[/PATH][?SETTINGS].

// The schemes other than S3's are read through rclone.
const (
	S3Scheme     = "s3://"
	rcloneScheme = "rclone://"
	googleScheme = "gs://"
	azureScheme  = "az://"
)

var (
	schemePattern = regexp.MustCompile(`^[a-zA-Z][a-zA-Z0-9+]*://`)

	// remotePattern has what rclone allows in the name of a remote. That excludes its connection strings, which would
	// put secrets on command lines.
	remotePattern = regexp.MustCompile(`^[\pL\pN_.+@ -]+$`)
)

// ErrReadOnly refuses a destination behind rclone.
var ErrReadOnly = errors.New("results cannot go through rclone, which lacks the conditional writes and the " +
	"attributes that publishing them needs; use a directory or s3://, and 'rclone copy' that after the job")

// FindScheme returns the start of a URL, including "://". For a path it returns "".
func FindScheme(address string) string { return schemePattern.FindString(address) }

// SplitSettings cuts a URL at its last question mark. A path has no settings.
func SplitSettings(address string) (name, settings string) {
	if FindScheme(address) == "" {
		return address, ""
	}
	name, settings, _ = strings.CutLast(address, "?")
	return name, settings
}

// JoinAddress returns the address of name, which is relative to another address.
func JoinAddress(address, name string) string {
	dir, settings := SplitSettings(address)
	return appendSettings(filetree.Join(dir, name), settings)
}

// appendSettings is the inverse of SplitSettings. A name with a question mark gets another even without settings, or
// its end would be taken for them.
func appendSettings(name, settings string) string {
	if settings != "" || FindScheme(name) != "" && strings.Contains(name, "?") {
		return name + "?" + settings
	}
	return name
}

// Address returns the address that parses to l.
func (l Location) Address() string { return appendSettings(l.String(), l.Settings.String()) }

// IsRclone reports whether an address is read through rclone.
func IsRclone(address string) bool {
	return slices.Contains([]string{rcloneScheme, googleScheme, azureScheme}, FindScheme(address))
}

// ParseAddress returns a location whose server is not known yet. Errors do not repeat the address.
func ParseAddress(address string) (l Location, err error) {
	scheme := FindScheme(address)
	if scheme == "" {
		return Location{Path: RawString(address)}, nil
	}
	if scheme != S3Scheme && !IsRclone(address) {
		return l, errors.New("expected a directory, s3://, gs:// or az://; for other storage, " +
			"create a remote with 'rclone config', and write rclone://REMOTE/PATH")
	}

	name, settings := SplitSettings(address)
	rest := strings.TrimRight(name[len(scheme):], "/")
	first, below, _ := strings.Cut(rest, "/")
	l.Path = RawString(scheme + rest)

	// Only S3 takes all settings, so the other schemes get their own message below. Addresses appear on command lines,
	// in logs and in commit records, which is why credentials are refused.
	l.Settings, err = s3client.ParseSettings(settings)
	switch {
	case scheme == S3Scheme && err != nil:
		return l, err
	case strings.Contains(first, ":") && strings.Contains(rest, "@"): // a colon alone names a tenant in Ceph
		return l, errors.New("a URL must not hold credentials; see 'benchfs help locations'")
	case scheme == S3Scheme:
		return l, s3utils.CheckValidBucketName(first)
	case settings != "" && (scheme != googleScheme || settings != "anonymous"):
		return l, errors.New("the settings of this location belong into rclone's configuration; " +
			"if the question mark is part of the name, append another")
	case first == "" || scheme == rcloneScheme && !remotePattern.MatchString(first):
		return l, errors.New("expected gs://BUCKET/PATH, az://CONTAINER/PATH or rclone://REMOTE/PATH")
	case below != "" && !fs.ValidPath(strings.TrimPrefix(below, "/")): // rclone would clean it, and read another
		return l, errors.New("rclone needs a path in UTF-8, without empty, '.' or '..' components")
	}
	return l, nil
}

// Resolve returns the location of an address, with the server that the user's configuration selects. It contacts
// nothing, so the result is only for comparisons.
func Resolve(ctx context.Context, address string) (Location, error) {
	l, err := ParseAddress(address)
	switch {
	case err != nil || !l.IsS3(): // a directory has no server
	case IsRclone(address):
		l.S3.Remote = l.nameRemote()
	default:
		l.S3, err = s3client.Select(ctx, l.Settings)
	}
	return l, err
}

// nameRemote returns rclone's name for the top of all keys. One with a leading colon needs no configuration file.
func (l Location) nameRemote() string {
	switch scheme := FindScheme(l.String()); {
	case scheme == azureScheme:
		return ":azureblob:"
	case scheme == googleScheme && l.Settings.Anonymous:
		return ":gcs,anonymous=true:"
	case scheme == googleScheme:
		return ":gcs:"
	}

	// A second slash makes the path absolute, as in rclone's "server:/srv". It joins the remote's name, since a key
	// cannot start with one.
	name, below, _ := strings.Cut(strings.TrimPrefix(l.String(), rcloneScheme), "/")
	if strings.HasPrefix(below, "/") {
		return name + ":/"
	}
	return name + ":"
}

// SplitBucket returns the bucket of l, and the start of its keys.
func (l Location) SplitBucket() (bucket, prefix string) {
	scheme := FindScheme(l.String())
	rest := l.String()[len(scheme):] + "/"
	bucket, prefix, _ = strings.Cut(rest, "/")
	switch scheme {
	case S3Scheme:
		return bucket, prefix
	case rcloneScheme:
		return rclone.Bucket, strings.TrimPrefix(prefix, "/")
	}

	// For Google and Azure the remote is the whole service, whose top directories are the real buckets.
	return rclone.Bucket, rest
}

// SuggestRemedy says what to check if l cannot be accessed.
func (l Location) SuggestRemedy() string {
	switch scheme := FindScheme(l.String()); {
	case scheme == googleScheme:
		return "gs:// needs rclone, and GOOGLE_APPLICATION_CREDENTIALS, 'gcloud auth application-default login' " +
			"or, for a public bucket, ?anonymous"
	case scheme == azureScheme:
		return "az:// needs rclone, and RCLONE_AZUREBLOB_SAS_URL, or RCLONE_AZUREBLOB_ACCOUNT with RCLONE_AZUREBLOB_KEY"
	case scheme == rcloneScheme:
		_, prefix := l.SplitBucket()
		return "check that " + filetree.Quote("rclone lsf "+l.S3.Remote+prefix) + " works"
	case l.Settings.Anonymous:
		return "at " + l.S3.Endpoint + "; check the bucket's name, that it is public, and the endpoint"
	case l.S3.Anonymous:
		return "at " + l.S3.Endpoint + "; found no AWS credentials"
	}
	return "at " + l.S3.Endpoint + "; check the bucket's name, the AWS credentials and the endpoint"
}
