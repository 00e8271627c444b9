package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

const (
	// realPrefix starts the names of the seeded rows that run real programs.
	realPrefix = "real."
	// python is an interpreter with pip and the libraries of real.py. 'test/scripts/deps peers' provides it.
	python = "python3-bench"
	// maxProgramRanks is below maxRanks, because each rank has to import its libraries on the CPUs that all share.
	maxProgramRanks = 3
)

// program is a script that all ranks of all hosts run at once. See [programPrelude] for its variables.
type program struct {
	script  string
	ranks   int  // on each host
	isCheck bool // it only reads, so it may be retried

	// Only rows have these. Their scripts must wait at the gate before they use the file system.
	needs   string // programs
	ownTree bool   // each host works in a tree of its own
	ops     int    // of each rank
	op      string // what one of them is, such as "file"
	shape   string
}

func (p program) describe() string {
	return fmt.Sprintf("%d×%d ranks, each %d × %s, %s", siteHosts, p.ranks, p.ops, p.op, p.shape)
}

// realDrawer draws the steps of one group of real rows.
type realDrawer struct {
	drawer
	realInput
}

// drawRealSteps returns the real rows in random order, and then their checks. A check between two rows would fill
// caches and recall capabilities on behalf of the second.
func drawRealSteps(seed uint64, s scale) []step {
	groups := []struct {
		name string
		draw func(realDrawer)
	}{
		{"untar", realDrawer.drawUntar},
		{"cp_a", realDrawer.drawCopyIn},
		{"cp_r", realDrawer.drawCopyWithin},
		{"cp_over", realDrawer.drawCopyOver},
		{"rsync", realDrawer.drawRsync},
		{"rm_rf", realDrawer.drawRemoveTree},
		{"git", realDrawer.drawGit},
		{"overwrite", realDrawer.drawOverwrite},
		{"flock", realDrawer.drawLockFiles},
		{"build", realDrawer.drawBuild},
		{"pip", realDrawer.drawPackage},
		{"sqlite", realDrawer.drawSQLite},
		{"numpy", func(d realDrawer) { d.drawLibrary("file", 3000, 8*kib, 128*kib) }},
		{"h5py", func(d realDrawer) { d.drawContainer("dataset", 64*kib, mib) }},
		{"safetensors", func(d realDrawer) { d.drawContainer("tensor", mib, 8*mib) }},
		{"parquet", func(d realDrawer) { d.drawContainer("row group", 256*kib, 4*mib) }},
		{"records_seek", realDrawer.drawRecords},
		{"records_memmap", realDrawer.drawRecords},
	}
	var steps [phases][]step
	input := drawRealInput(seed, s)
	for _, i := range rand.New(rand.NewChaCha8(hash(seed, realPrefix))).Perm(len(groups)) {
		g := groups[i]
		g.draw(realDrawer{drawer{rand.New(rand.NewChaCha8(hash(seed, g.name))), s, realPrefix + g.name, &steps}, input})
	}
	return slices.Concat(steps[:]...)
}

func (d realDrawer) addProgram(phase int, row string, p program) {
	p.ranks = max(p.ranks, 1)
	d.steps[phase] = append(d.steps[phase], step{row: row, unit: "s", group: d.group, required: true, program: &p})
}

func (d realDrawer) addSetup(script string) { d.addProgram(writePhase, "", program{script: script}) }

func (d realDrawer) addShellRow(name string, p program) {
	p.script = "await_gate; " + p.script
	d.addProgram(writePhase, realPrefix+name, p)
}

func (d realDrawer) addShellCheck(ranks int, script string) {
	d.addProgram(checkPhase, "", program{script: script, ranks: ranks, isCheck: true})
}

func (d realDrawer) addTreeRow(name string, files fileSet, p program) {
	p.ops = files.Files
	p.op = "file"
	p.shape = strings.TrimSuffix(describeTree(files)+", "+p.shape, ", ")
	d.addShellRow(name, p)
}

const (
	unpackTree  = `mkdir "$OWN"; tar xf "$INPUT/tree.tar" -C "$OWN"`
	compareTree = `diff -rq "$INPUT/tree" "$NEXT"
		list() { find "$1" -type f -printf '%P %m %Ts\n' | sort; }
		diff <(list "$INPUT/tree") <(list "$NEXT")`
	// A garbage collection would continue in the background, during the next row.
	commitTree = `git init -q; git add .; git -c gc.auto=0 -c user.name=A -c user.email=a@example.org commit -qm all`
)

func (d realDrawer) drawUntar() {
	d.addTreeRow("untar", d.tree, program{script: unpackTree, ownTree: true})
	d.addShellCheck(1, `diff -rq "$INPUT/tree" "$NEXT"`) // bindfs loses the times that tar sets
}

func (d realDrawer) drawCopyIn() {
	d.addTreeRow("cp_a", d.tree, program{script: `cp -a "$INPUT/tree" "$OWN"`, ownTree: true})
	d.addShellCheck(1, compareTree)
}

func (d realDrawer) drawCopyWithin() {
	d.addSetup(unpackTree)
	d.addTreeRow("cp_r", d.tree, program{script: `cp -r "$NEXT" "$OWN.copy"`})
	d.addShellCheck(1, `diff -rq "$INPUT/tree" "$NEXT.copy"`)
}

// drawCopyOver truncates and rewrites files that exist. Their old contents differ, so that a missed write shows.
func (d realDrawer) drawCopyOver() {
	d.addSetup(`mkdir "$OWN"; cd "$OWN"; find "$INPUT/tree" -mindepth 1 -type d -printf '%P\n' | xargs -r mkdir
		find "$INPUT/tree" -type f -printf '%P\n' | while read -r name; do printf '%4096s' old >"$name"; done`)
	d.addTreeRow("cp_over", d.tree, program{script: `cp -r "$INPUT/tree/." "$OWN"`, ownTree: true})
	d.addShellCheck(1, `diff -rq "$INPUT/tree" "$NEXT"`)
}

func (d realDrawer) drawRsync() {
	flags := pick(d.drawer, "-a", "-aHAX", "-a --inplace")
	script := "rsync " + flags + ` "$INPUT/tree/" "$OWN"`
	d.addTreeRow("rsync", d.tree, program{script: script, shape: flags, needs: "rsync", ownTree: true})
	d.addShellCheck(1, compareTree)
}

func (d realDrawer) drawRemoveTree() {
	d.addSetup(unpackTree + `; cd "$OWN"; ` + commitTree)
	d.addShellRow("rm_rf", program{
		script: `rm -rf "$NEXT"`, needs: "git",
		ops: 2 * d.tree.Files, op: "file", shape: describeTree(d.tree) + ", half of them Git's objects",
	})
	d.addShellCheck(1, `test -d "$A"; test ! -e "$OWN"`)
}

func (d realDrawer) drawGit() {
	d.addSetup(unpackTree)
	d.addTreeRow("git_commit", d.tree, program{script: `cd "$OWN"; ` + commitTree, needs: "git", ownTree: true})
	// Without --no-local, Git would link the objects without verifying them.
	d.addTreeRow("git_clone", d.tree, program{script: `git clone -q --no-local "$NEXT" "$OWN.clone"`, needs: "git"})
	d.addShellCheck(1, `diff -rq -x .git "$INPUT/tree" "$NEXT.clone"`)
}

// drawOverwrite counts down, so that a missed truncation leaves a trace.
func (d realDrawer) drawOverwrite() {
	count := d.scale.of(1000)
	width := d.between(8, 2*kib)
	const script = `mkdir "$OWN"; cd "$OWN"; for i in {%d..1}; do printf '%%%ds%%d\n' step $i >status; done`
	d.addShellRow("overwrite", program{
		script: fmt.Sprintf(script, count, width), ownTree: true,
		ops: count, op: "overwrite", shape: "lines of " + formatBytes(width),
	})
	d.addShellCheck(1, fmt.Sprintf(`printf '%%%ds1\n' step | cmp - "$NEXT/status"`, width))
}

func (d realDrawer) drawLockFiles() {
	count := d.scale.of(500)
	flags := pick(d.drawer, "--exclusive", "--shared", "--nonblock")
	const script = `mkdir "$OWN"; cd "$OWN"; for i in {1..%d}; do flock %s $i.lock true; done`
	d.addShellRow("flock", program{
		script: fmt.Sprintf(script, count, flags), needs: "flock", ownTree: true, ops: count, op: "file", shape: flags,
	})
	const check = `cd "$NEXT"; test "$(ls | wc -l)" = %d; flock --timeout 10 %[1]d.lock true`
	d.addShellCheck(1, fmt.Sprintf(check, count))
}

func (d realDrawer) drawBuild() {
	flags := fmt.Sprint("-j", 1+d.IntN(4))
	d.addSetup(`cp -r "$INPUT/project" "$OWN"`)
	d.addTreeRow("build", d.project, program{
		script: `make -s -C "$OWN" ` + flags, shape: flags, needs: "make cc ar", ownTree: true,
	})
	d.addShellCheck(1, fmt.Sprintf(`test "$("$NEXT/main")" = %d; make -sq -C "$NEXT"`, d.project.Files))
}

func (d realDrawer) drawSQLite() {
	ranks := 1 + d.IntN(maxProgramRanks)
	commits := d.scale.of(300 / ranks)
	mode := pick(d.drawer, "delete", "truncate", "wal")
	bytes := d.between(64, 8*kib)
	const script = `{ echo 'pragma journal_mode = %s; create table t (n integer primary key, data);'
		printf 'insert into t values (%%d, randomblob(%d));\n' {1..%d}; } | sqlite3 -bail "$OWN.$LOCAL_RANK.db"`
	d.addShellRow("sqlite", program{
		script: fmt.Sprintf(script, mode, bytes, commits), ranks: ranks, needs: "sqlite3",
		ops: commits, op: "transaction", shape: fmt.Sprintf("rows of %s, journal_mode=%s", formatBytes(bytes), mode),
	})
	const check = `sqlite3 "$NEXT.$LOCAL_RANK.db" 'pragma integrity_check; select sum(length(data)) from t' |
		diff - <(echo ok; echo %d)`
	d.addShellCheck(ranks, fmt.Sprintf(check, commits*bytes))
}

// callPython returns a script that calls a function of real.py.
func callPython(function string, args ...any) string {
	return fmt.Sprintf(`%s -I "$INPUT/real.py" %s %s`, python, function, fmt.Sprint(args...))
}

func (d realDrawer) addPythonRow(name string, p program, args ...any) {
	p.script = callPython(name, args...)
	p.needs = python
	d.addProgram(writePhase, realPrefix+name, p)
}

func (d realDrawer) drawPackage() {
	p := program{ownTree: true, ops: d.modules.Files, op: "module", shape: describeTree(d.modules)}
	d.addPythonRow("pip_install", p)
	p.ownTree = false
	p.ranks = 1 + d.IntN(maxProgramRanks)
	d.addPythonRow("python_import", p)
	d.addShellCheck(1, `diff -rq -x __pycache__ "$INPUT/modules" "$NEXT"/lib/*/site-packages/modules`)
}

// drawLibrary has a library write arrays, which another host then reads and verifies.
func (d realDrawer) drawLibrary(op string, arrays, minBytes, maxBytes int) {
	name := strings.TrimPrefix(d.group, realPrefix)
	ranks := 1 + d.IntN(maxProgramRanks)
	bytes := roundUp(d.between(minBytes, maxBytes), 64)
	count := d.scale.of(arrays / (siteHosts * ranks))
	p := program{ranks: ranks, ownTree: true, ops: count, op: op, shape: formatBytes(bytes)}
	d.addPythonRow(name+"_write", p, count, bytes)
	p.ownTree = false
	d.addPythonRow(name+"_read", p, count, bytes)
}

// drawContainer is for a format with many arrays in one file. It keeps the total size the same for all seeds.
func (d realDrawer) drawContainer(op string, minBytes, maxBytes int) {
	bytes := d.between(minBytes, maxBytes)
	d.drawLibrary(op, 512*mib/bytes, bytes, bytes)
}

func (d realDrawer) drawRecords() {
	ranks := 1 + d.IntN(maxProgramRanks)
	bytes := roundUp(d.between(kib, 32*kib), 8)
	stored := d.scale.of(160 * mib / bytes)
	count := d.scale.of(1600 / ranks)
	shape := fmt.Sprintf("%s from %s", formatBytes(bytes), formatBytes(stored*bytes))
	d.addSetup(callPython("create_records", stored, bytes))
	p := program{ranks: ranks, ops: count, op: "record", shape: shape}
	d.addPythonRow(strings.TrimPrefix(d.group, realPrefix), p, stored, bytes, count)
}
