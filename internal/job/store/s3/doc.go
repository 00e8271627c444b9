// Package s3 implements [store.Store] for a prefix of a bucket. That includes what is read through rclone.
//
// connect.go opens a bucket, bucket.go reads objects, and write.go uploads them. metadata.go encodes the attributes for
// which S3 has no field, and check.go finds out what a server can keep. The other files turn keys into the entries of
// directories, as docs/decisions/0054-one-reading-of-a-source.md describes.
package s3
