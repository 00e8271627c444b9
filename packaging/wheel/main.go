// Command wheel writes a Python wheel that installs programs, in the format of PEP 427. The result depends only on
// its input.
//
//	wheel VERSION PLATFORM BIN_DIR OUT_DIR LICENSE...
package main

import (
	"archive/zip"
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

func main() {
	if len(os.Args) < 5 {
		log.Fatal("usage: wheel VERSION PLATFORM BIN_DIR OUT_DIR LICENSE...")
	}
	version := convertVersion(os.Args[1])

	// The programs do not use Python, so the wheel fits every version and ABI of it.
	tag := "py3-none-" + os.Args[2]
	base := "benchfs-" + version
	info := base + ".dist-info/"

	var archive, record bytes.Buffer
	w := zip.NewWriter(&archive)
	add := func(name string, mode os.FileMode, data []byte) {
		// A fixed time keeps the wheel reproducible. This is the earliest that ZIP can store.
		h := &zip.FileHeader{Name: name, Method: zip.Deflate, Modified: time.Date(1980, 1, 1, 0, 0, 0, 0, time.UTC)}
		h.SetMode(mode)
		must(must(w.CreateHeader(h)).Write(data))
		sum := sha256.Sum256(data)
		fmt.Fprintf(&record, "%s,sha256=%s,%d\n", name, base64.RawURLEncoding.EncodeToString(sum[:]), len(data))
	}

	// pip installs the files of this directory in the environment's bin, where they find each other.
	for _, name := range must(filepath.Glob(os.Args[3] + "/*")) {
		add(base+".data/scripts/"+filepath.Base(name), 0o755, must(os.ReadFile(name)))
	}
	for _, name := range os.Args[5:] {
		add(info+filepath.Base(name), 0o644, must(os.ReadFile(name)))
	}
	add(info+"METADATA", 0o644, []byte("Metadata-Version: 2.1\nName: benchfs\nVersion: "+version+
		"\nSummary: Distributed file system for HPC and AI scratch data\nLicense: Apache-2.0\n"))
	add(info+"WHEEL", 0o644, []byte("Wheel-Version: 1.0\nGenerator: benchfs\nRoot-Is-Purelib: false\nTag: "+tag+"\n"))

	// RECORD lists the hashes of all other files, so it comes last. It cannot hold its own.
	add(info+"RECORD", 0o644, []byte(record.String()+info+"RECORD,,\n"))
	must(0, w.Close())
	must(0, os.WriteFile(filepath.Join(os.Args[4], base+"-"+tag+".whl"), archive.Bytes(), 0o644))
}

// convertVersion follows PEP 440, which knows only some kinds of pre-release.
func convertVersion(v string) string {
	v = regexp.MustCompile(`-(a|b|rc)\.?(\d+)($|\+)`).ReplaceAllString(v, "$1$2$3")
	if release, label, found := strings.Cut(v, "-"); found {
		return release + ".dev0+" + strings.Replace(label, "+", ".", 1)
	}
	return v
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}
