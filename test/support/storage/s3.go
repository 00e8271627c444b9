package storage

import (
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/benchfs/benchfs/test/support/ports"
	"github.com/benchfs/benchfs/test/support/s3server"
)

func (s *Server) startMinIO() {
	s.run("command -v minio")
	_, s.S3 = s3server.Start(s.t)
}

func (s *Server) startVersionedMinIO() {
	s.startMinIO()
	s.must(s.S3.EnableVersioning(s.t.Context(), s3server.Bucket))
}

func (s *Server) startSeaweedFS() {
	port := ports.Reserve(s.t)
	command := "weed server -dir=$PWD -ip=127.0.0.1 -ip.bind=127.0.0.1 -s3 -s3.port.iceberg=0 " +
		"-master.telemetry=false -master.volumeSizeLimitMB=1024 -volume.max=100 " +
		"-filer.localSocket=$PWD/filer.sock -s3.localSocket=$PWD/s3.sock"
	roles := []string{"s3", "master", "volume", "filer"}
	for i, role := range roles {
		command += fmt.Sprintf(" -%s.port=%d -%[1]s.port.grpc=%[3]d", role, port+2*i, port+2*i+1)
	}
	s.startS3(command, fmt.Sprint("127.0.0.1:", port))

	// The manual recommends this setting. Without it, the server deletes a file that replaces a directory.
	filerPort := port + 2*slices.Index(roles, "filer")
	filer := fmt.Sprintf("http://127.0.0.1:%d/buckets/%s?tagging", filerPort, s3server.Bucket)
	request, err := http.NewRequestWithContext(s.t.Context(), http.MethodPut, filer, nil)
	s.must(err)
	request.Header.Set("Seaweed-X-Amz-Allow-Empty-Folders", "true")
	response, err := http.DefaultClient.Do(request)
	s.must(err)
	s.must(response.Body.Close())
	if response.StatusCode != http.StatusAccepted {
		s.t.Fatalf("PUT %s: %s", filer, response.Status)
	}
}

func (s *Server) startRclone() {
	addr := ports.Addr(s.t)
	s.startS3("rclone-conda serve s3 --config '' --auth-key $AWS_ACCESS_KEY_ID,$AWS_SECRET_ACCESS_KEY --addr "+
		addr+" "+s.makeDir("files"), addr)
}

func (s *Server) startS3(command, addr string) {
	s3server.ExportKeys(s.t)
	s.spawn(command)

	var err error
	s.S3, err = minio.New(addr, &minio.Options{Creds: credentials.NewEnvAWS(), Region: "us-east-1"})
	s.must(err)

	ctx := s.t.Context()
	s.await("the first object", func() error {
		_ = s.S3.MakeBucket(ctx, s3server.Bucket, minio.MakeBucketOptions{}) // an earlier attempt may have made it
		_, err := s.S3.PutObject(ctx, s3server.Bucket, "ready", strings.NewReader("x"), 1, minio.PutObjectOptions{})
		return err
	})
}
