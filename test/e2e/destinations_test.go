package e2e

import (
	"context"
	"io"
	"log"
	"net/http"
	"net/http/httputil"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/storage"
	"github.com/benchfs/benchfs/test/support/tier"
)

// TestDestinations runs jobs of an ordinary user on each kind of storage. Each job is launched from another host than
// the last, and makes the same changes to a local directory, which the next one compares with what it has restored.
func TestDestinations(t *testing.T) {
	tier.Require(t, tier.Long)
	hosts.Require(t)
	for _, kind := range storage.Select(t) {
		t.Run(kind.Name, func(t *testing.T) { testDestination(t, kind.Start(t)) })
	}
}

func testDestination(t *testing.T, server *storage.Server) {
	site := hosts.New(t, Build(t))
	env := connectStorage(t, site, server)

	// NFS runs on an emulated CPU, which can be too slow for three nodes to keep a leader. The jobs still alternate
	// between two clients.
	nodes := "--hosts h1,h2,h3"
	if server.Name == "nfs" {
		nodes = "--nodes 1"
	}
	run := func(host int, flags, script string) (string, error) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()
		return site.Hosts[host].Run(ctx, env+"\nbenchfs run "+nodes+" --scratch $SCRATCH --mount $TMPDIR/fs "+
			flags+" -- sh -ec 'echo command started; cd $BENCHFS_MOUNT; "+script+"'")
	}

	const drain = "--drain $DST/run:/out"
	if server.Refusal != "" {
		out, err := run(0, drain, "true")
		if err == nil || !strings.Contains(out, server.Refusal) || strings.Contains(out, "command started") {
			t.Errorf("the job was not refused at its start: %v\n%s", err, out)
		}
		t.Log(out)
		return
	}

	const compare = "diff -r --no-dereference -x fifo ~/model "
	change := func(script string) string {
		return "mkdir -p ~/model; " + compare + "out; for d in ~/model out; do (cd $d; " + script + "); done"
	}
	for i, job := range []struct{ flags, script string }{
		{drain, change(`mkdir -p empty gone/sub; seq 3000000 >large; echo 1 >log; echo a >gone/sub/a; ln log link
			echo old >same-size; touch ~/input; ln -s ~/input input; touch -hd 2001-01-01 input; ln -s none dangling
			mkfifo fifo; echo file >turns`)},
		{drain, change(`seq 9 >>large; echo 2 >>log; mv gone/sub/a a; rm -r gone; echo new >same-size
			rm turns; mkdir -p turns/sub/empty; echo b >turns/sub/b; benchfs drain wait; echo 3 >>log`)},
		{drain + " --stage-out $DST/copy:/copy", compare + "out; cp -a out copy; rm -f copy/input copy/dangling"},
		{"--stage-in $DST/copy:/copy", compare + "-x input -x dangling copy; test $(date -r ~/input +%Y) != 2001"},
	} {
		out, err := run(i%2, job.flags, job.script)
		mustSucceed(t, err)

		start, _, _ := strings.Cut(out, "command started")
		want := 0
		if server.Limits != 0 {
			want = strings.Count(job.flags, "--drain") + strings.Count(job.flags, "--stage-out")
		}
		if strings.Count(start, "does not keep") != want || strings.Contains(out, "conflict") {
			t.Errorf("job %d should announce limits %d times, and have no conflict:\n%s", i, want, out)
		}

		// Nobody else has changed the destination, so any report of a difference is false.
		for _, alarm := range []string{"earlier job of", "no longer has", "the last job", "were saved", "checksums"} {
			if strings.Contains(start, alarm) {
				t.Errorf("job %d says %q:\n%s", i, alarm, out)
			}
		}
		if i == 0 && strings.Contains(start, "Allow-Empty-Folders") != (server.Name == "seaweedfs") {
			t.Errorf("only a job on SeaweedFS should ask for the bucket's setting:\n%s", out)
		}

		want = 0
		if server.Name == "sshfs" {
			want = strings.Count(job.flags, "--drain")
		}
		if strings.Count(start, "dir_cache=no") != want {
			t.Errorf("only a drain to sshfs should warn of a cache that the check can miss:\n%s", out)
		}
	}

	// The data of these files is only at the destination when the second job changes them.
	const largeDrain = "--drain $DST/large:/out"
	for _, script := range []string{
		"seq 3000000 >~/large; for f in a b c; do cp ~/large out/$f; done",
		"mv out/a out/moved; chmod 600 out/b; echo 1 >>out/c; benchfs drain wait; mv out/moved out/again",
		`cmp ~/large out/again; cmp ~/large out/b; echo 1 | cat ~/large - | cmp - out/c
			test $(stat -c %a out/b) = 600; test $(ls -A out | wc -l) = 3`,
	} {
		_, err := run(0, largeDrain, script)
		mustSucceed(t, err)
	}

	// Survivors that have been removed must not come back as results, not even as empty directories.
	_, err := run(0, "", `mkdir -p out/dir/sub; echo 1 >out/dir/sub/file; echo 1 >out/file
		BENCHFS_FAILPOINTS=publish.record.before=kill benchfs stage out $DST/killed:/out || [ $? = 137 ]
		benchfs drain recover $DST/killed | grep benchfs-partial-; benchfs drain kept --remove $DST/killed`)
	mustSucceed(t, err)
	_, err = run(1, "--drain $DST/killed:/out", `find out; names=$(ls -A out); test -z "$names"`)
	mustSucceed(t, err)

	// The owner edits a result elsewhere, while the host of the next job has its attributes cached. A FUSE client
	// refreshes them with each lookup, so the pause lets the name expire, and the job starts before it expires again.
	if !server.IsS3 {
		const editedDrain = "--drain $DST/edited:/out"
		_, err := run(0, editedDrain, "echo old >out/file")
		mustSucceed(t, err)
		_, err = site.Hosts[0].Run(t.Context(), env+"\nsleep 1.1; ls -l $DST/edited/file")
		mustSucceed(t, err)
		mustSucceed(t, os.WriteFile(server.Direct+"/edited/file", []byte("new and longer\n"), 0))
		_, err = run(0, editedDrain, `grep -x "new and longer" out/file`)
		mustSucceed(t, err)
	}

	// The job may write into another user's directories, but not set their attributes. It adds a file to one, and
	// removes one to which a file has been added meanwhile.
	if !server.IsS3 {
		top := server.Direct + "/foreign"
		for _, dir := range []string{top, top + "/kept", top + "/removed"} {
			mustSucceed(t, os.Mkdir(dir, 0o777))
			mustSucceed(t, os.Chmod(dir, 0o777))
		}
		mustSucceed(t, os.WriteFile(top+"/removed/old", nil, 0o644))

		_, err := run(0, "--drain $DST/foreign:/out", `echo 1 >out/kept/new; chmod 755 out/kept
			echo 2 >$DST/foreign/removed/added; rm -r out/removed`)
		mustSucceed(t, err)
		_, err = run(1, "--drain $DST/foreign:/out", `grep 1 out/kept/new; test ! -e out/removed
			grep 2 out/.removed.benchfs-conflict-*/added`)
		mustSucceed(t, err)
	}

	// The job removes an empty directory, which another program has replaced by a file. Then the job replaces a
	// directory into which that program has put a file.
	if server.IsS3 {
		_, err := run(0, "--drain $DST/swap:/out", `mkdir out/theirs out/ours; benchfs drain wait
			request() { curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY \
				-H x-amz-content-sha256:UNSIGNED-PAYLOAD "$@"; }
			url=$AWS_ENDPOINT_URL/`+s3server.Bucket+`/swap
			request -X DELETE $url/theirs/; request -T /etc/passwd $url/theirs
			rmdir out/theirs out/ours; echo new >out/ours; benchfs drain wait; request $url/theirs; request $url/ours
			mkdir -p out/shared/sub; benchfs drain wait; request -T /etc/passwd $url/shared/sub/implied/file
			rm -r out/shared; echo new >out/shared; benchfs drain wait; request $url/shared | grep new`)
		mustSucceed(t, err)
		_, err = run(0, "--drain $DST/swap:/out", "cmp /etc/passwd out/.shared.benchfs-conflict-*/sub/implied/file")
		mustSucceed(t, err)
	}
}

// connectStorage returns the shell commands by which the hosts reach the server at $DST.
func connectStorage(t *testing.T, site *hosts.Site, server *storage.Server) string {
	if !server.IsS3 {
		mustSucceed(t, server.Bind(site))
		return "export DST=" + storage.HostDir
	}

	l, err := site.Hosts[0].Listen()
	mustSucceed(t, err)
	proxy := httputil.NewSingleHostReverseProxy(server.S3.EndpointURL())
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	relay := &http.Server{Handler: proxy}
	go func() { _ = relay.Serve(l) }()
	t.Cleanup(func() { _ = relay.Close() })

	return "export DST=s3://" + s3server.Bucket + " AWS_ENDPOINT_URL=http://" + l.Addr().String() +
		os.ExpandEnv(" AWS_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY")
}
