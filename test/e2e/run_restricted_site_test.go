package e2e

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/support/sandbox"
)

// siteScript runs an ordinary user's job in a private mount namespace, after the commands in $1 have restricted the
// site. They can set $wrapper to a program that starts the job, and $caps to options of setpriv.
const siteScript = `
	mount -t tmpfs -o mode=755 site "$PWD"; cd "$PWD"
	mkdir bin home; chown 1:1 home; cp "$BIN"/benchfs* bin/
	mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse
	: >fuse.conf; [ ! -e /etc/fuse.conf ] || mount --bind fuse.conf /etc/fuse.conf
	helper=$(realpath "$(command -v fusermount3)") wrapper= caps=
	eval "$1"
	cd home; echo input >in
	PATH=$OLDPWD/bin:/usr/bin:/bin HOME=$PWD TMPDIR=$PWD $wrapper setpriv --reuid 1 --regid 1 --clear-groups $caps \
		benchfs run --nodes 2 --mount fs --stage-in in --stage-out out:/out -- sh -ec '
			touch started; mkdir fs/out; head -c 9000000 /dev/urandom >big
			for i in $(seq 300); do cat fs/in >fs/out/$i; done
			cp big fs/out; cmp big fs/out/big' || { [ ! -e started ] || echo the command was started; exit 1; }
	cmp big out/big; cmp in out/300
	! grep "$PWD/fs" /proc/self/mounts`

// denyIOUring runs a program under a seccomp filter that fails io_uring_setup, as kernel.io_uring_disabled does.
const denyIOUring = `
import ctypes, os, struct, sys
steps = (0x20, 0, 0, 0), (0x15, 0, 1, 425), (6, 0, 0, 0x50001), (6, 0, 0, 0x7fff0000)
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *s) for s in steps))
libc = ctypes.CDLL(None, use_errno=True)
assert libc.prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(code)), 0, 0) == 0
assert libc.syscall(425, 1, 0) < 0 and ctypes.get_errno() == 1
os.execvp(sys.argv[1], sys.argv[1:])
`

func TestRunOnRestrictedSites(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	NeedMount(t)
	t.Parallel()
	old, err := exec.LookPath("fusermount-2")
	if err != nil {
		t.Skip("needs libfuse 2's fusermount as fusermount-2")
	}
	const hideHelper = `mount --bind /dev/null $helper; `
	const hideUser = `grep -v :x:1: /etc/passwd >passwd; mount --bind passwd /etc/passwd; `
	const inOwnNamespaces = "unshare --map-root-user --mount"
	for _, tt := range []struct{ name, restrict, advice string }{
		{"libfuse 2, hidepid, no io_uring and low limits", hideHelper + `install -m 4755 ` + old + ` bin/fusermount
			mount -t proc -o hidepid=2 proc /proc; printf %s "$DENY" >deny.py
			wrapper="python3 $PWD/deny.py prlimit --nofile=256 --memlock=0"`, ""},
		{"an unprivileged helper comes first in PATH", `install -m 755 $helper bin/`, ""},
		{"only the capability", hideHelper + `caps="--inh-caps +sys_admin --ambient-caps +sys_admin"`, ""},
		{"no helper", hideHelper, "install the package fuse3"},
		{"helper without setuid", `install -m 755 $helper bin/; ` + hideHelper, "bin/fusermount3 setuid root"},
		{"no new privileges", `wrapper="setpriv --no-new-privs"`, "NoNewPrivileges"},
		{"no passwd entry", hideUser, inOwnNamespaces},
		{"no passwd entry, as advised", hideUser + "caps='" + inOwnNamespaces + "'", ""},
		{"too few open files", `wrapper="prlimit --nofile=128"`, "raise nofile"},
		{"closed device", `chmod 600 fuse`, "chmod 666 /dev/fuse"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			cmd := exec.Command("timeout", "300", "unshare", "--mount", "sh", "-ec", siteScript, "sh", tt.restrict)
			var err error
			cmd.Dir, err = os.MkdirTemp("", "site")
			if err != nil { // the user could not enter t.TempDir
				t.Fatal(err)
			}
			defer os.Remove(cmd.Dir)
			cmd.Env = append(os.Environ(), "BIN="+Build(t), "DENY="+denyIOUring, "SLURM_JOB_ID=")
			out, err := cmd.CombinedOutput()
			if text := string(out); (err == nil) != (tt.advice == "") || !strings.Contains(text, tt.advice) ||
				strings.Contains(text, "the command was started") {
				t.Errorf("%v, want the advice %q or else success:\n%s", err, tt.advice, out)
			}
		})
	}
}

// Users without a passwd entry are advised to become root in a namespace of their own. That shares /tmp, where each
// user's clusters are registered.
func TestMappedRootsHaveTheirOwnRegistries(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	t.Parallel()
	const script = `cd "$BIN"; mount -t tmpfs none /tmp; mkdir /tmp/bin; cp benchfs benchfsd /tmp/bin; cd /tmp
		for user in 1 2; do
			PATH=/tmp/bin:$PATH HOME=/tmp TMPDIR=/tmp setpriv --reuid $user --regid $user --clear-groups \
				unshare --map-root-user benchfs run -- env -u BENCHFS_SECRET_FILE benchfs mkdir /d
		done
		stat -c '%n %u' benchfs-? >registries
		printf 'benchfs-1 1\nbenchfs-2 2\n' | diff - registries`
	cmd := exec.Command("timeout", "300", "unshare", "--mount", "sh", "-ec", script)
	cmd.Env = append(os.Environ(), "BIN="+Build(t))
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v:\n%s", err, out)
	}
}
