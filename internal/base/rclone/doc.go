// Package rclone reads the remotes of the user's rclone program, such as Google Cloud Storage and Azure.
//
// A process has at most one 'rclone rcd' (server.go). It is started on demand, and again after it has died. It admits
// only this process, and the kernel kills it when this process ends. remote.go has the calls of its API. A [Gateway]
// presents those as a read-only bucket, so that the code that reads S3 reads every remote too. Decision 56 says why.
package rclone
