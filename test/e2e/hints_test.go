package e2e

import (
	"regexp"
	"strings"
	"testing"
)

func TestHelpStartsWithRun(t *testing.T) {
	j := newLocalJob(t)
	_, commands, _ := strings.Cut(j.run(0, "benchfs --help"), "Commands:\n")
	if !strings.HasPrefix(commands, "  run ") {
		t.Error("run is not the first command")
	}
	help := j.run(0, "benchfs run --help")
	if !regexp.MustCompile(`\nFlags:\n +--mount .*\n +--attach .*\n +--drain `).MatchString(help) {
		t.Error("the flags of run do not start with --mount, --attach and --drain")
	}
}

func TestHelpListsSwitchesWithoutValues(t *testing.T) {
	j := newLocalJob(t)
	for _, command := range []string{"benchfs", "benchfs ls", "benchfs drain undo", "benchfsd"} {
		help := j.run(0, command+" --help")
		if !strings.Contains(help, " --help  ") || strings.Contains(help, "[=true|false]") {
			t.Errorf("%s --help:\n%s", command, help)
		}
	}
}

// These mistakes are found before any node starts.
func TestHintsForLocations(t *testing.T) {
	j := newLocalJob(t)
	sh(t, j.dir, "touch in/b in/1.tar in/2.tar; chmod +x in/*.tar")
	for _, tt := range []struct {
		code       int
		args, want string
	}{
		{1, "run --mount fs --attach /no-data:$PWD/in:rw -- true", "$PWD/in:/no-data:rw"},
		{1, "run --mount fs --attach fs/data:$PWD/in -- true", "$PWD/in:/data"},
		{1, "run --stage-in /no-data:$PWD/in -- true", "$PWD/in:/no-data"},
		{1, "run --drain /proc/out:$PWD/new -- true", "$PWD/new:/proc/out"},
		{2, "run --stage-out /no-out:new -- true", "$PWD/new:/no-out"},
		{2, "run --drain /out:s3://bucket/run -- true", "s3://bucket/run:/out"},
		{1, "run --mount fs --attach in/*.tar:/data -- true", "$PWD/in:/data"},
		{2, "run --attach in/? --mount fs -- true", "$PWD/in:/data"},
		{2, "run --stage-in in/*.tar -- true", "$PWD/in"},
		{127, "run --mount fs --attach in:/no-data -- /no-data/train", "$PWD/fs/no-data/train"},
		{1, "attach /no-data:$PWD/in", "$PWD/in:/no-data"},
		{2, "attach in/*", "$PWD/in:/data"},
		{2, "stage in /data:gs://bucket", "gs://bucket:/data"},
		{1, "drain recover /no-out:$PWD/in", "$PWD/in:/no-out"},
	} {
		want := "did you mean '" + strings.ReplaceAll(tt.want, "$PWD", j.dir) + "'?"
		if out := j.run(tt.code, "benchfs "+tt.args); !strings.Contains(out, want) {
			t.Errorf("%s: got %q, want %q", tt.args, out, want)
		}
	}
}

func TestMessagesOfAFirstJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	out := j.runScript(0, "--attach in:/data --drain out:/out --stage-out more:/more", `mkdir more $H/empty
		benchfs layout get /more
		benchfs stage in $H/in:/in
		benchfs stage in $H/in:/in
		fails 'holds no cluster' benchfs down --dir $H/empty
		(umask 077; head -c 32 /dev/urandom | base64 >$H/secret)
		fails 'authentication failed' env BENCHFS_SECRET_FILE=$H/secret benchfs ls
		printf '[node]\ndata_dir="%s"\n[network]\nbind_addr="0.0.0.0:1"\npeers=["a:1"]' $H >$H/node.toml
		fails "secret_file = .$H/secret" env -i $(command -v benchfsd) --print-config $H/node.toml`)
	for _, want := range []string{
		"no files from an earlier job",
		"the command must create $H/fs/more,",
		"chunk size 4.0M (cluster default), replicas 1 (cluster default)",
		"copied 1 file (6 B) from $H/in to /in",
		"; 1 file (6 B) had been copied before",
	} {
		j.expect("log", strings.ReplaceAll(want, "$H", j.dir))
	}
	if strings.Contains(out, "filled 0 B") {
		t.Errorf("a fill that has not started is reported:\n%s", out)
	}
}

func TestHintsAfterTheCommand(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	expect := func(text string) {
		t.Helper()
		j.expect("log", strings.ReplaceAll(text, "$H", j.dir))
	}
	const flags = "--attach in:/no-data --stage-in in:/copy --drain out:/no-out"
	j.runScript(1, flags, "cat /no-data/a")
	expect("$H/fs/no-data shows $H/in\n")
	expect("$H/fs/copy has a copy of $H/in\n")
	expect("$H/fs/no-out is drained to $H/out\n")
	expect("hint: 'script' names '/no-data/a', which is outside the mount; did you mean '$H/fs/no-data/a'?")

	j.runScript(0, flags+" --drain 'more:/more/*.pt'", `
		fails "did you mean '$H/in:/x'" benchfs stage in "$H/in/*:/x"
		fails "did you mean '$H/new:/proc/x'" benchfs stage out /proc/x:$H/new
		mkdir output; touch output/f more/f`)
	expect("did you mean '$H/more:/more'?")
	expect("hint: the command has written nothing to '$H/fs/no-out'")
	expect("is discarded: '$H/fs/more/f', '$H/fs/output'\n")

	// Two fail for other reasons, and the third finds its work done. Its program lies beside its data.
	out := j.runScript(1, "--attach in:/no-data:rw", "cp no-data/a $H/out; cp /bin/true $H/train; false /no-data/a")
	out += j.runScript(1, "--attach in:/no-data", "touch no-data/lock")
	out += j.run(0, "benchfs run --mount fs --drain out:/no-out --stage-in ./in ./train -- x")
	if strings.Contains(out, "hint:") {
		t.Errorf("false hint:\n%s", out)
	}
}

func TestStartNamesKeptData(t *testing.T) {
	j := newLocalJob(t)
	out := j.run(1, "benchfs run --stage-in in:/in --stage-out out:/absent -- benchfs run -- true")
	if strings.Count(out, " ready in ") != 2 || strings.Contains(out, "have left data") {
		t.Errorf("want two jobs, of which neither takes the other for dead:\n%s", out)
	}
	j.await("the nodes to release their locks", func() bool { return len(j.findProcesses("")) == 0 })
	out = j.run(0, "benchfs run -- true")
	kept := regexp.MustCompile(`have left data in (\S+) \([^)]*B\); `).FindAllStringSubmatch(out, -1)
	if len(kept) != 1 {
		t.Fatalf("want one note:\n%s", out)
	}
	j.run(0, "benchfs run --salvage "+kept[0][1]+" --stage-out saved:/in")
	j.expect("saved/a", "input")
}

func TestReportCountsTheLastRound(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--report r.html --drain out:/out --drain-interval 1h",
		"printf 123 >out/a; benchfs drain wait; printf 12345 >out/b")

	// On a busy host, a round may copy the second file before the command has exited.
	if !strings.Contains(j.read("log"), "8 B during the command and 0 B after it") {
		j.expect("log", "3 B during the command and 5 B after it")
	}
}

// The first command that fails has the others terminated. Its path is nowhere in its text.
func TestHintsOnSeveralHosts(t *testing.T) {
	j := newPerNodeJob(t)
	all := j.startAll(`mkdir -p in; export INPUT=/no-data; ` + byAddress + `--attach in:/no-data -- sh -c 'cat $INPUT'`)
	j.expectExit(1, "", all...)
	j.home.expect("log0", "hint: the command has failed without reading from '")
	j.home.expect("log0", "/fs/no-data shows ")
	j.expectClean()
}
