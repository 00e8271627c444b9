// Command image writes a container image of programs, as a tar archive in the OCI image layout. The result depends
// only on its arguments and the contents of their files.
//
//	image VERSION GOARCH UNIX_TIME BIN_DIR OUT_FILE LICENSE...
package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log"
	"maps"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/crypto/x509roots/fallback/bundle"
)

const (
	// binDir holds nothing but the programs, so that one COPY adds them to the PATH of another image.
	binDir = "usr/local/bin"

	mediaTypePrefix = "application/vnd.oci.image."
	manifestType    = mediaTypePrefix + "manifest.v1+json"
)

// object is a JSON object. Its keys are encoded in sorted order.
type object = map[string]any

type file struct {
	mode int64
	data []byte
}

// tree holds the files of an archive by their paths. That of a directory ends with a slash.
type tree map[string]file

func main() {
	if len(os.Args) < 6 {
		log.Fatal("usage: image VERSION GOARCH UNIX_TIME BIN_DIR OUT_FILE LICENSE...")
	}
	created := time.Unix(must(strconv.ParseInt(os.Args[3], 10, 64)), 0).UTC()
	image := buildImage(readRoot(os.Args[4], os.Args[6:]), os.Args[1], os.Args[2], created)
	must(0, os.WriteFile(os.Args[5], image, 0o644))
}

// readRoot returns the image's root file system.
func readRoot(programDir string, licenses []string) tree {
	root := tree{"tmp/": {mode: 0o1777}}
	for _, e := range must(os.ReadDir(programDir)) {
		root.add(path.Join(binDir, e.Name()), 0o755, must(os.ReadFile(path.Join(programDir, e.Name()))))
	}
	for _, name := range licenses {
		root.add("usr/local/share/doc/benchfs/"+path.Base(name), 0o644, must(os.ReadFile(name)))
	}
	root.add("etc/ssl/certs/ca-certificates.crt", 0o644, encodeAuthorities())
	return root
}

// encodeAuthorities returns the root certificates for S3. They come from a pinned module, because those of the
// building machine vary, and may include its owner's private authorities.
func encodeAuthorities() []byte {
	text := []byte("# Mozilla's root certificates (MPL-2.0), from golang.org/x/crypto/x509roots/fallback.\n")
	for root := range bundle.Roots() {
		if root.Constraint == nil { // PEM cannot express partial trust
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	return text
}

// buildImage returns the archive of an image whose only layer is root.
func buildImage(root tree, version, arch string, created time.Time) []byte {
	plainLayer := root.encode(created)
	var layer bytes.Buffer
	w := gzip.NewWriter(&layer)
	must(w.Write(plainLayer))
	must(0, w.Close())

	// The image names no user, since Docker and Kubernetes give an added capability only to root.
	config := must(json.Marshal(object{
		"created": created, "os": "linux", "architecture": arch,
		"rootfs":  object{"type": "layers", "diff_ids": []string{digest(plainLayer)}},
		"history": []object{{"created": created, "created_by": "make dist"}},
		"config": object{
			"Entrypoint": []string{"/" + binDir + "/benchfs"},
			"Env":        []string{"PATH=/" + binDir + ":/usr/bin:/bin"},
			"Labels":     object{"org.opencontainers.image.version": version},
		},
	}))
	layout := tree{}
	manifest := layout.addBlob(manifestType, must(json.Marshal(object{
		"schemaVersion": 2, "mediaType": manifestType,
		"config": layout.addBlob(mediaTypePrefix+"config.v1+json", config),
		"layers": []object{layout.addBlob(mediaTypePrefix+"layer.v1.tar+gzip", layer.Bytes())},
	})))

	// A tag cannot contain a plus sign. Engines would complete a name without a host in different ways, and might
	// pull an unrelated image of that name.
	tag := strings.ReplaceAll(version, "+", "_")
	name := "localhost/benchfs:" + tag
	manifest["platform"] = object{"os": "linux", "architecture": arch}
	manifest["annotations"] = object{"org.opencontainers.image.ref.name": tag, "io.containerd.image.name": name}
	for fileName, value := range (object{
		"oci-layout": object{"imageLayoutVersion": "1.0.0"},
		"index.json": object{"schemaVersion": 2, "manifests": []object{manifest}},
		// 'docker load' reads only this one, unless Docker keeps its images in containerd.
		"manifest.json": []object{{
			"Config": blobPath(config), "RepoTags": []string{name}, "Layers": []string{blobPath(layer.Bytes())},
		}},
	}) {
		layout.add(fileName, 0o644, must(json.Marshal(value)))
	}
	return layout.encode(created)
}

func digest(data []byte) string   { return fmt.Sprintf("sha256:%x", sha256.Sum256(data)) }
func blobPath(data []byte) string { return fmt.Sprintf("blobs/sha256/%x", sha256.Sum256(data)) }

// add adds a file and the directories above it.
func (t tree) add(name string, mode int64, data []byte) {
	t[name] = file{mode, data}
	for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
		t[dir+"/"] = file{mode: 0o755}
	}
}

// addBlob stores data under its digest, and returns its OCI descriptor.
func (t tree) addBlob(mediaType string, data []byte) object {
	t.add(blobPath(data), 0o644, data)
	return object{"mediaType": mediaType, "digest": digest(data), "size": len(data)}
}

// encode returns a tar archive in which root owns everything.
func (t tree) encode(modified time.Time) []byte {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	for _, name := range slices.Sorted(maps.Keys(t)) {
		f := t[name]
		must(0, w.WriteHeader(&tar.Header{Name: name, Mode: f.mode, Size: int64(len(f.data)), ModTime: modified}))
		must(w.Write(f.data))
	}
	must(0, w.Close())
	return archive.Bytes()
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}
