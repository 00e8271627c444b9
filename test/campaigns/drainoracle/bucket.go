package drainoracle

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/s3server"
)

// bucket is a destination in S3.
type bucket struct {
	client *minio.Client
	prefix string // ends with a slash

	cache       map[objectVersion]entry
	written     *keyLog
	isVersioned bool
}

type objectVersion struct {
	key, etag string
	modified  time.Time // in milliseconds, which is less than two rounds take
}

func (b *bucket) list(dir string) (objects []minio.ObjectInfo, _ error) {
	options := minio.ListObjectsOptions{Prefix: b.prefix + dir, Recursive: true}
	for o := range b.client.ListObjectsIter(context.Background(), s3server.Bucket, options) {
		if o.Err != nil {
			return nil, o.Err
		}
		objects = append(objects, o)
	}
	return objects, nil
}

func (b *bucket) read() (tree, error) {
	objects, err := b.list("")
	if err != nil {
		return nil, err
	}

	// With versioning, MinIO lists nothing below a key that has ever been an object.
	for key := range b.written.Range {
		key := key.(string)
		isKey := func(o minio.ObjectInfo) bool { return o.Key == key }
		if !b.isVersioned || !b.written.hasAncestor(key) || slices.ContainsFunc(objects, isKey) {
			continue
		}

		o, err := b.client.StatObject(context.Background(), s3server.Bucket, key, minio.StatObjectOptions{})
		if err != nil && minio.ToErrorResponse(err).Code != minio.NoSuchKey {
			return nil, err
		}
		if err == nil {
			o.ETag += fmt.Sprint(o.UserMetadata) // for the cache, since this time has only seconds
			objects = append(objects, o)
		}
	}

	t := tree{}
	dirs := []string{"."}
	for _, o := range objects {
		name := path.Clean(strings.TrimPrefix(o.Key, b.prefix))
		if isWithin(name, workDir) {
			continue
		}
		if _, isTaken := t[name]; isTaken {
			return nil, fmt.Errorf("%q is both a file and a directory", name)
		}

		version := objectVersion{o.Key, o.ETag, o.LastModified}
		if _, isCached := b.cache[version]; !isCached {
			e, err := b.readObject(o.Key)
			if minio.ToErrorResponse(err).Code == minio.NoSuchKey && b.isUnlisted(o.Key) {
				err = errAdvanced
			}
			if err != nil {
				return nil, fmt.Errorf("read %q: %w", o.Key, err)
			}
			b.cache[version] = e
		}
		t[name] = b.cache[version]
		for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
			dirs = append(dirs, dir)
		}
	}

	for _, dir := range dirs {
		t[dir] = cmp.Or(t[dir], entry{Mode: unix.S_IFDIR, File: dir, Bare: true})
	}
	return t, nil
}

// isUnlisted reports whether a new listing lacks a key. That tells an object that has just been deleted from one that
// the server keeps listing but cannot read, which would prove no progress.
func (b *bucket) isUnlisted(key string) bool {
	objects, err := b.list("")
	return err == nil && !slices.ContainsFunc(objects, func(o minio.ObjectInfo) bool { return o.Key == key })
}

func (b *bucket) readObject(key string) (e entry, _ error) {
	core := minio.Core{Client: b.client}
	body, info, _, err := core.GetObject(context.Background(), s3server.Bucket, key, minio.GetObjectOptions{})
	if err != nil {
		return e, err
	}
	defer body.Close()
	data, err := io.ReadAll(body)
	if err != nil {
		return e, err
	}

	e = entry{Mode: unix.S_IFREG, Data: string(data), File: cmp.Or(info.UserMetadata["Benchfs-Link"], key)}
	if strings.HasSuffix(key, "/") {
		e.Mode = unix.S_IFDIR
	} else if info.UserMetadata["Benchfs-Type"] == "symlink" {
		e.Mode = unix.S_IFLNK
	}
	if info.UserMetadata["Benchfs-Mode"] == "" {
		e.Bare = true
		return e, nil
	}

	permissions, err := strconv.ParseUint(info.UserMetadata["Benchfs-Mode"], 8, 12)
	if err != nil {
		return e, err
	}
	e.Mode |= uint32(permissions)

	mtime, err := time.Parse(time.RFC3339Nano, info.UserMetadata["Benchfs-Mtime"])
	e.Mtime = mtime.UnixNano()
	return e, err
}

func (b *bucket) lacks(name string) bool {
	_, err := b.client.StatObject(context.Background(), s3server.Bucket, b.prefix+name, minio.StatObjectOptions{})
	return minio.ToErrorResponse(err).Code == minio.NoSuchKey
}

func (b *bucket) isPublishing() (bool, error) {
	objects, err := b.list(workDir + "/tx.")
	var keys []string
	for _, o := range objects {
		keys = append(keys, o.Key)
	}
	return hasPendingRecord(keys), err
}

func (b *bucket) write(name, data string, _ bool) error {
	_, err := b.client.PutObject(context.Background(), s3server.Bucket, b.prefix+name,
		strings.NewReader(data), int64(len(data)), minio.PutObjectOptions{DisableMultipart: true})
	return err
}

// keyLog is the set of keys that clients have tried to write. It gets all that they send.
type keyLog struct{ sync.Map }

var putPattern = regexp.MustCompile(`^PUT /` + s3server.Bucket + `/([^ ?]+)`)

// Write relies on clients waiting for each response, so that a request begins a read.
func (l *keyLog) Write(p []byte) (int, error) {
	if m := putPattern.FindSubmatch(p); m != nil {
		key, _ := url.PathUnescape(string(m[1])) // the client has escaped it
		l.Store(key, true)
	}
	return len(p), nil
}

func (l *keyLog) hasAncestor(key string) bool {
	for dir := path.Dir(key); dir != "."; dir = path.Dir(dir) {
		if _, ok := l.Load(dir); ok {
			return true
		}
	}
	return false
}

// relay connects the hosts to a server outside their network.
type relay struct {
	listener net.Listener
	server   string
	written  keyLog
	open     sync.Map // from a client's net.Conn to a channel that is closed when the server has closed its side
}

// run returns when the listener is closed.
func (r *relay) run() {
	for {
		client, err := r.listener.Accept()
		if err != nil {
			return
		}
		done := make(chan struct{})
		r.open.Store(client, done)
		go func() {
			defer close(done)
			defer r.open.Delete(client)
			r.forward(client)
		}()
	}
}

func (r *relay) forward(client net.Conn) {
	defer client.Close()
	server, err := net.Dial("tcp", r.server)
	if err != nil {
		return // the client reports it
	}
	defer server.Close()

	go func() {
		_, _ = io.Copy(server, io.TeeReader(client, &r.written))
		_ = server.(*net.TCPConn).CloseWrite()
	}()
	_, _ = io.Copy(client, server)
	_, _ = io.Copy(io.Discard, server)
}

// settle returns when the server has finished the requests of killed clients.
func (r *relay) settle() {
	for client, done := range r.open.Range {
		_ = client.(net.Conn).Close()
		<-done.(chan struct{})
	}
}
