// Package programs runs unmodified applications on a mount and on a local directory and compares
// their output.
package programs

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/support/tier"
)

// programs lists scripts whose output does not depend on the file system. $SRC is a sample tree and
// $REPO a Git repository of it. $SCALE is 1, or 20 in the long tier.
var programs = []struct {
	name, needs string
	script      string
}{
	{"git", "git", `
git clone -q "$REPO" clone
if [ $SCALE != 1 ]; then git clone -q --no-local --bare clone bare; git -C bare fsck --strict --no-progress; fi
cd clone
echo more >> README
git -c user.name=a -c user.email=a@b commit -qam more
test $SCALE = 1 || git gc -q
git fsck --strict --no-progress
git status --porcelain
git log --format=%s`},
	{"tar", "tar", `
tar cf tree.tar -C "$SRC" .
mkdir tree
tar xf tree.tar -C tree
diff -r "$SRC" tree
find tree -type f -printf '%P %s %m %T@\n' >list; sort list
rm -r tree
ls`},
	{"rsync", "rsync", `
rsync -a --checksum "$SRC/" copy/
rsync -a --checksum --itemize-changes "$SRC/" copy/
echo changed >> copy/README
rsync -a --checksum --itemize-changes --delete "$SRC/" copy/`},
	{"cp", "cp", `
truncate -s 20M sparse
for at in 0 4999999 12345678; do printf data | dd of=sparse bs=1 seek=$at conv=notrunc status=none; done
cp -a --sparse=always sparse copy
cmp sparse copy
stat -c %s copy
test "$(stat -c %b copy)" -lt 1000; echo has holes
cp -a "$SRC" tree && diff -r "$SRC" tree`},
	{"sqlite", "sqlite3", `
sqlite3 db 'create table t (writer int, n int, text text, primary key (writer, n))'
for w in 1 2; do
	for i in $(seq $((10 * SCALE))); do
		echo "begin immediate;"
		for j in $(seq 25); do echo "insert into t values ($w, $((i * 100 + j)), hex(zeroblob($j)));"; done
		echo "commit;"
	done > in.$w
	sqlite3 -bail -cmd '.timeout 100000' db < in.$w & eval "p$w=$!"
done
wait "$p1"
wait "$p2"
sqlite3 db 'pragma integrity_check; select writer, count(*), sum(n), sum(length(text)) from t group by writer'`},
	{"go", "go", `
mkdir -p hello/greet; cd hello
printf 'module hello\n\ngo 1.21\n' > go.mod
printf 'package greet\n\nconst Text = "hello"\n' > greet/greet.go
printf 'package main\n\nimport "hello/greet"\n\nfunc main() { println(greet.Text) }\n' > main.go
GOFLAGS= GOWORK=off go build -o hello .
./hello 2>&1`},
	{"fio", "fio", `
for engine in psync mmap; do
	fio --name=$engine --ioengine=$engine --rw=randrw --bsrange=512-64k --size=$((4 * SCALE))M --verify=crc32c \
		--verify_fatal=1 \
		--output=log.$engine || { cat log.$engine; exit 1; }
done
fio --name=direct --ioengine=psync --direct=1 --rw=randwrite --bs=4k --size=$((4 * SCALE))M --verify=crc32c \
	--verify_fatal=1 \
	--output=log.direct || { cat log.direct; exit 1; }
ls`},
	{"dbench", "dbench", `
dbench --timelimit=$SCALE --directory=. 2 > log || { cat log; exit 1; }
grep -c Throughput log`},
}

func TestPrograms(t *testing.T) {
	e2e.NeedMount(t)
	src, repo := createFixtures(t)
	scale := "1"
	if tier.Is(tier.Long) {
		scale = "20"
	}
	mount := e2e.Up(t, 1).MountForeground().Dir
	for _, p := range programs {
		t.Run(p.name, func(t *testing.T) {
			t.Parallel()
			if _, err := exec.LookPath(p.needs); err != nil {
				t.Skipf("needs %s", p.needs)
			}
			run := func(dir string) string {
				if err := os.Mkdir(dir, 0o755); err != nil {
					t.Fatal(err)
				}
				cmd := exec.Command("timeout", "--kill-after=5", "540", "sh", "-euc", "exec 2>&1\n"+p.script)
				cmd.Dir = dir
				cmd.Env = append(os.Environ(), "SRC="+src, "REPO="+repo, "SCALE="+scale, "LC_ALL=C")
				out, err := cmd.CombinedOutput()
				if err != nil {
					t.Errorf("in %s: %v\n%s", dir, err, out)
				}
				return string(out)
			}
			want := run(filepath.Join(t.TempDir(), p.name))
			if got := run(filepath.Join(mount, p.name)); got != want {
				t.Errorf("on the mount:\n%s\nin a local directory:\n%s", got, want)
			}
		})
	}
}

// createFixtures creates a small tree with various file types, and a Git repository of it with a
// few commits.
func createFixtures(t *testing.T) (tree, repo string) {
	t.Helper()
	dir := t.TempDir()
	script := `
mkdir tree repo; cd tree
echo read me > README
mkdir -p a/b/c empty; ln -s ../README a/link; ln README a/hard
for i in $(seq 60); do seq $((i * i)) > a/b/$i; done
head -c 3000000 /dev/zero | tr '\0' x > a/big
chmod 600 a/b/1; chmod 755 a/b/2; touch -d '2001-02-03 04:05:06.789' a/b/3
# rsync compares whole seconds, so a program that changes its copy of README at once might otherwise keep the time.
touch -d '2002-03-04 05:06:07' README
cd ../repo; git init -q .; cp -a ../tree/. .
git add README && git commit -qm first && git add . && git commit -qm second && rm a/b/1 && git commit -qam third
`
	cmd := exec.Command("sh", "-euc", script)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "GIT_AUTHOR_NAME=a", "GIT_AUTHOR_EMAIL=a@b", "GIT_COMMITTER_NAME=a",
		"GIT_COMMITTER_EMAIL=a@b")
	if out, err := cmd.CombinedOutput(); err != nil {
		if strings.Contains(string(out), "git") {
			t.Skipf("needs git: %s", out)
		}
		t.Fatalf("%v\n%s", err, out)
	}
	return filepath.Join(dir, "tree"), filepath.Join(dir, "repo")
}
