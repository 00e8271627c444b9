package nodedir

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestOpenNodeDirRefuses(t *testing.T) {
	p := control.Plan{Node: "cn1", Dir: filepath.Join(t.TempDir(), "job"), Secret: strings.Repeat("s", 32)}
	p.SecretFile = filepath.Join(p.Dir, SecretPrefix+"1")
	refuse := func(m control.Mode, want string) {
		t.Helper()
		p.Mode = m
		_, err := Open(p)
		treetest.WantError(t, err, want)
	}
	refuse(control.ModeSalvage, "no data to salvage")
	p.Mode = control.ModeService
	dir, err := Open(p)
	treetest.Must(t, err)
	refuse(control.ModeService, "another benchfs process")
	treetest.Must(t, os.Mkdir(dir.Path+"/data", 0o700))
	treetest.Must(t, os.WriteFile(dir.Path+"/data/identity.json", nil, 0o600), dir.Close())
	refuse(control.ModeSalvage, "was not created by 'benchfs run'")
	p.Secret += "other"
	refuse(control.ModeService, "differs from the launching host's")
	treetest.Must(t, os.Chmod(p.Dir, 0o777))
	refuse(control.ModeJob, "others cannot write")
}
