// Package webui serves the read-only cluster dashboard built into every node. It uses only
// unprivileged APIs.
//
// The sources are in app. "make generate WHAT=webui" bundles them into dist, which is committed so that
// building BenchFS requires only Go.
package webui

import (
	"crypto/sha256"
	"embed"
	"encoding/hex"
	"fmt"
	"io/fs"
	"net/http"
)

//go:embed dist
var embedded embed.FS

// contentSecurityPolicy restricts all resources and requests to the serving node.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; " +
	"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// Handler serves the web UI and its assets at "/".
func Handler() http.Handler {
	files, _ := fs.Sub(embedded, "dist") // fails only for an invalid path
	tag := `"` + digest(files) + `"`
	serve := http.FileServerFS(files)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentSecurityPolicy)
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cache-Control", "no-cache") // revalidate using the ETag
		h.Set("ETag", tag)
		serve.ServeHTTP(w, r)
	})
}

// digest returns a short hash of the names and contents of files.
func digest(files fs.FS) string {
	sum := sha256.New()
	_ = fs.WalkDir(files, ".", func(name string, _ fs.DirEntry, _ error) error {
		text, _ := fs.ReadFile(files, name) // fails only for directories: the files are embedded
		fmt.Fprintf(sum, "%s\x00%s", name, text)
		return nil
	})
	return hex.EncodeToString(sum.Sum(nil)[:8])
}
