package main

import (
	"cmp"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/bench"
)

const (
	kib = 1 << 10
	mib = 1 << 20
)

// workload is a sequence of steps on one file system. A failed step ends its group. Written data is
// verified after the rows that read it, because servers treat data that was read before
// differently.
type workload struct {
	name      string
	seed      uint64                 // 0 if its shapes are fixed
	needs     string                 // programs
	bytes     int                    // the size of its data, if that is large
	input     func(*benchmark) error // creates input files, once
	twoMounts bool
	syncPeers bool // the peers must have written data to disk when fsync returns
	onlyLocal bool // it measures the hardware, so it runs only on the local disk
	steps     []step
}

// step produces one row of the report. Its scripts run as an ordinary user, with $A and $B set to
// the same directory on the first and the second mount.
type step struct {
	row, unit string // no row: the step only prepares or verifies others
	required  bool   // other steps depend on it, so it runs even if its row is not requested
	cold      bool   // empty the caches first
	before    string // not measured
	run       string
	parse     parser
	check     string // verifies the result, given the number of operations in $OPS; not measured
	checkCold bool   // empty the caches before check, so that it reads from the servers

	// Only seeded workloads have these.
	group     string                // steps depend only on those of their own group, and on those without one
	task      *task                 // replaces the scripts
	program   *program              // likewise
	checkSent func(bytes int) error // verifies BenchFS's traffic between hosts
}

func (s step) isRequired() bool { return s.required || s.row == "" }

// parser returns a row's value and the number of operations, given the output and duration of a
// step.
type parser func(out string, elapsed time.Duration) (value float64, ops int, err error)

// scale multiplies the full-size parameters.
type scale float64

func (s scale) of(n int) int { return int(math.Ceil(float64(n) * float64(s))) }

func listMachineWorkloads(o options) []workload {
	s := scale(o.scale)
	return []workload{
		newFio(s), newFioSync(s), newDiskLimit(s), newIOR(s), newIORToDisk(s),
		newMdtest("mdtest_easy", s, "-u -z 0 -b 1", 0), newMdtest("mdtest_hard", s, "-w 3901 -e 3901", 3901),
		newSmallFiles(s), newEpoch(s), newCheckpoint(s), newPython(), newSharedDir(s), newSharedFile(s),
	}
}

// fioFile builds the steps of fio on one file. Every write job uses its own byte value, so a check
// can find its blocks without slowing the job down.
type fioFile struct {
	scale   scale
	pattern int // of the last write job
}

func (f *fioFile) blocks() int { return f.scale.of(256) * mib / blockBytes }

func (f *fioFile) newStep(row, unit, args string) step {
	const fio = `fio --name=job --thread --filename="$A/file" --output-format=json`
	run := fmt.Sprintf(fio+" --size=%d %s", f.blocks()*blockBytes, args)
	return step{row: row, unit: unit, cold: true, run: run, parse: parseFio(unit)}
}

func (f *fioFile) nextPattern() string {
	f.pattern++
	return fmt.Sprintf(" --buffer_pattern=%#02x", f.pattern)
}

func (f *fioFile) formatCheck(writes any) string {
	return fmt.Sprintf("./peerbench worker check-blocks %d %d %v", f.blocks(), f.pattern, writes)
}

func (f *fioFile) create(row string) step {
	s := f.newStep(row, "MiB/s", "--rw=write --bs=1m --ioengine=psync --end_fsync=1"+f.nextPattern())
	s.required = true
	s.cold = false
	return s
}

func (f *fioFile) readAll(row string) step {
	s := f.newStep(row, "MiB/s", "--rw=read --bs=1m --ioengine=psync")
	s.check = fmt.Sprintf(`test "$OPS" = %d`, f.blocks()*blockBytes/mib)
	return s
}

// formatRandom shrinks durations more slowly than sizes, because very short jobs measure only
// noise.
func (f *fioFile) formatRandom(seconds float64) string {
	return fmt.Sprintf(" --bs=4k --time_based --runtime=%.0fms", math.Ceil(1000*seconds*math.Sqrt(float64(f.scale))))
}

func (f *fioFile) readRandomly(row, args string) step {
	verify := fmt.Sprintf(" --verify=pattern --verify_pattern=%#02x --verify_state_save=0", f.pattern)
	return f.newStep(row, "IOPS", args+" --rw=randread --direct=1"+f.formatRandom(2)+verify)
}

func (f *fioFile) writeRandomly(row string, seconds float64, args string) step {
	s := f.newStep(row, "IOPS", args+" --rw=randwrite"+f.formatRandom(seconds)+f.nextPattern())
	s.check = f.formatCheck("$OPS")
	s.checkCold = true
	return s
}

const fioFsync = "--ioengine=psync --fsync=1"

// newFio has no buffered writes at depth 16, because libaio performs those one at a time.
func newFio(s scale) workload {
	const qd1, qd16 = "--ioengine=psync --end_fsync=1", "--ioengine=libaio --iodepth=16 --end_fsync=1"
	f := fioFile{scale: s}
	return workload{name: "fio", needs: "fio", steps: []step{
		f.create("fio_seqwrite_1m"),
		f.readAll("fio_seqread_1m_cold"),
		f.readRandomly("fio_randread_4k_qd1", qd1),
		f.readRandomly("fio_randread_4k_qd16", qd16),
		{cold: true, run: f.formatCheck(f.blocks())},
		f.writeRandomly("fio_randwrite_4k_qd1", 2, qd1),
		f.writeRandomly("fio_randwrite_4k_qd1.direct", 2, qd1+" --direct=1"),
		f.writeRandomly("fio_randwrite_4k_qd16.direct", 2, qd16+" --direct=1"),
		f.writeRandomly("fio_randwrite_4k_fsync.peer_defaults", 3, fioFsync),
	}}
}

func newFioSync(s scale) workload {
	f := fioFile{scale: s}
	return workload{name: "fio_fsync", needs: "fio", syncPeers: true, steps: []step{
		f.create(""), f.writeRandomly("fio_randwrite_4k_fsync", 3, fioFsync),
	}}
}

func parseFio(unit string) parser {
	return func(out string, _ time.Duration) (float64, int, error) {
		job, err := bench.ParseFio(out)
		if err != nil {
			return 0, 0, err
		}
		return job.Rate(unit), job.Read.IOs + job.Write.IOs, checkDepth(job)
	}
}

// checkDepth fails unless fio submitted most requests at the depth that it was given, a power of two.
func checkDepth(job *bench.FioJob) error {
	depth := cmp.Or(job.Options["iodepth"], "1")
	if depth != "1" && job.Options["direct"] != "1" {
		// fio would still report a full queue: it counts requests that are complete but not yet reaped.
		return fmt.Errorf("queue depth %s needs --direct=1: buffered I/O completes during submission", depth)
	}
	filling, _ := strconv.ParseFloat(depth, 64) // the first requests cannot find a full queue
	requests := float64(job.Read.IOs + job.Write.IOs)
	if full := requests * job.Depths[depth] / 100; full == 0 || full < (requests-filling)/2 {
		return fmt.Errorf("queue depth %s not reached: percentages by depth are %v", depth, job.Depths)
	}
	return nil
}

// mpirun starts two ranks. The variable lets Open MPI do so on fewer cores.
const (
	ranks  = 2
	mpirun = "OMPI_MCA_rmaps_base_oversubscribe=1 mpirun -np 2 "
)

func newIOR(s scale) workload {
	const record = 47008
	blockMiB := s.of(512)
	segments := s.of(256 * mib / (record * ranks))
	const ior = mpirun + "ior -a POSIX -C -e -k -G 1 "
	easy := fmt.Sprintf(ior+`-o "$A/easy" -F -t 1m -b %dm`, blockMiB)
	hard := fmt.Sprintf(ior+`-o "$A/hard" -t %d -b %[1]d -s %d`, record, segments)
	newStep := func(row, command, access string, transfers int) step {
		return step{
			row: row, unit: "MiB/s", required: !strings.HasSuffix(row, "warm"),
			cold: strings.HasSuffix(row, "cold"),
			run:  command + " -" + access[:1], parse: parseAfter(access, ranks*transfers),
		}
	}
	// One cached pass takes 0.1 s, so any background work would decide the row.
	const warmPasses = 20
	warm := newStep("ior_easy.read_warm", fmt.Sprint(easy, " -i ", warmPasses), "read", blockMiB)
	warm.parse = func(out string, elapsed time.Duration) (float64, int, error) {
		meanSeconds, ops, err := parseAfter(`read(?: +[0-9.]+){8}`, warmPasses*ranks*blockMiB)(out, elapsed)
		return float64(ranks*blockMiB) / meanSeconds, ops, err
	}
	return workload{name: "ior", needs: "mpirun ior", bytes: ranks * (blockMiB*mib + segments*record), steps: []step{
		newStep("ior_easy.write", easy, "write", blockMiB),
		newStep("ior_easy.read_cold", easy, "read", blockMiB),
		warm,
		newStep("ior_hard.write", hard, "write", segments),
		newStep("ior_hard.read_cold", hard, "read", segments),
		{run: easy + " -r -R; " + hard + " -r -R"},
	}}
}

// newDiskLimit is the most that the disk allows for ior_easy.write, if fsync waits for it.
func newDiskLimit(s scale) workload {
	totalMiB := ranks * s.of(512)
	return workload{name: "disk_limit", onlyLocal: true, bytes: totalMiB * mib, steps: []step{{
		row: "ior_easy.write.disk_limit", unit: "MiB/s",
		run: fmt.Sprint("./peerbench worker disk-limit ", totalMiB), parse: parseAfter("limit", totalMiB),
	}}}
}

// newIORToDisk is ior_easy.write, timed until the data is on the disk. A peer that returns from fsync
// earlier can otherwise be faster than the disk.
func newIORToDisk(s scale) workload {
	totalMiB := ranks * s.of(512)
	easy := fmt.Sprintf(mpirun+`ior -a POSIX -C -e -k -G 1 -o "$A/easy" -F -t 1m -b %dm`, totalMiB/ranks)
	return workload{name: "ior_to_disk", needs: "mpirun ior", bytes: totalMiB * mib, steps: []step{{
		row: "ior_easy.write_to_disk", unit: "MiB/s", run: easy + " -w; sync -f .",
		check: easy + " -r -R", checkCold: true,
		parse: func(_ string, elapsed time.Duration) (float64, int, error) {
			return float64(totalMiB) / elapsed.Seconds(), totalMiB, nil
		},
	}}}
}

// mdtest exits with 0 after failed operations and wrong data. The read phase warns about empty
// files, so it cannot be strict, but a failed open is fatal there.
const mdtestStrict = " --warningAsErrors"

func newMdtest(name string, s scale, args string, fileBytes int) workload {
	perRank := s.of(2000)
	command := fmt.Sprintf(mpirun+`mdtest -a POSIX -G 1 -F -n %d %s -d "$A/md" `, perRank, args)
	newStep := func(row, phase, label string) step {
		return step{
			row: name + row, unit: "ops/s", cold: strings.HasSuffix(row, "cold"),
			run: command + phase, parse: parseAfter(label, ranks*perRank),
		}
	}
	create := newStep(".create", "-C"+mdtestStrict, "File creation")
	remove := newStep(".remove", "-r"+mdtestStrict, "File removal")
	create.required = true
	remove.check = `left=$(find "$A" -type f); test -z "$left"`
	verify := fmt.Sprintf(`test "$(find "$A" -type f -size %dc | wc -l)" = %d`, fileBytes, ranks*perRank)
	if fileBytes > 0 {
		verify += "; " + command + "-E -X" + mdtestStrict + " >out 2>&1; ! grep ERROR out"
	}
	return workload{name: name, needs: "mpirun mdtest", steps: []step{
		create, newStep(".stat_cold", "-T"+mdtestStrict, "File stat"), newStep(".read_cold", "-E", "File read"),
		{run: verify},
		remove,
	}}
}

// parseAfter finds the value on the last line that starts with label and a number.
func parseAfter(label string, ops int) parser {
	line := regexp.MustCompile(`(?ms).*^ *` + label + `[ :]+([0-9.]+)`)
	return func(out string, _ time.Duration) (float64, int, error) {
		m := line.FindStringSubmatch(out)
		if m == nil {
			return 0, 0, nil
		}
		value, err := strconv.ParseFloat(m[1], 64)
		return value, ops, err
	}
}

// newSmallFiles uses the source of the Go runtime, about 1,200 files. An operation is one file.
// syncfs(2) does not reach a FUSE server, so mutations end with an fsync of the directory.
func newSmallFiles(s scale) workload {
	files := new(int)
	input := func(b *benchmark) error {
		out, err := shell{}.with("TREE=" + b.user.dir + "/tree").run(fmt.Sprintf(`mkdir "$TREE"
			cd "$(go env GOROOT)/src/runtime"
			find . -type f | sort | awk 'int(NR * %g) > int((NR - 1) * %[1]g) || NR == 1' |
				xargs -d '\n' cp --parents --no-preserve=mode -t "$TREE"
			tar cf "$TREE.tar" -C "$TREE" .
			find "$TREE" -type f | wc -l`, s))
		if err != nil {
			return err
		}
		_, err = fmt.Sscan(out, files)
		return err
	}
	newStep := func(row string, trees int, s step) step {
		s.row = "small." + row
		s.unit = "s"
		s.parse = func(_ string, elapsed time.Duration) (float64, int, error) {
			return elapsed.Seconds(), trees * *files, nil
		}
		return s
	}
	const (
		warmInput = "find tree tree.tar -type f -exec cat {} + >/dev/null"
		grep      = `grep -rc --binary-files=text zzz_no_such_string "$A/tar" >out || test $? = 1`
		checkGrep = `test "$(grep -c ':0$' out)" = "$OPS"`
		find      = `-type f -size +0 -printf '%s %P\n'`
	)
	return workload{name: "small", input: input, steps: []step{
		newStep("untar", 1, step{
			required: true, before: warmInput,
			run: `mkdir "$A/tar"; tar xf tree.tar -C "$A/tar"; sync -f "$A/tar"; sync "$A/tar"`,
		}),
		newStep("cp_r", 1, step{
			required: true, before: warmInput,
			run: `cp -r tree "$A/cp"; sync -f "$A/cp"; sync "$A/cp"`,
		}),
		newStep("grep_cold", 1, step{required: true, cold: true, run: grep, check: checkGrep}),
		newStep("grep_warm", 1, step{run: grep, check: checkGrep}),
		newStep("find_stat_cold", 1, step{
			cold: true, run: `find "$A/tar" ` + find + ` >out`,
			check: `diff <(sort out) <(find tree ` + find + ` | sort)`,
		}),
		{run: `diff -rq tree "$A/tar"; diff -rq tree "$A/cp"`},
		newStep("rm_rf_both", 2, step{
			run:   `rm -rf "$A/tar" "$A/cp"; sync "$A"`,
			check: `left=$(ls -A "$A"); test -z "$left"`,
		}),
	}}
}

// newWorkerStep runs a [worker], which verifies its own work and prints its duration. The
// value of the row is operations per second.
func newWorkerStep(row, unit string, ops int, worker string, args ...any) step {
	return step{
		row: row, unit: unit, required: true, cold: strings.HasSuffix(row, "cold"),
		run: "./peerbench worker " + worker + " " + fmt.Sprint(args...),
		parse: func(out string, _ time.Duration) (float64, int, error) {
			elapsed, err := time.ParseDuration(strings.TrimSpace(out))
			return float64(ops) / elapsed.Seconds(), ops, err
		},
	}
}

func newEpoch(s scale) workload {
	n := s.of(50_000)
	return workload{name: "epoch", bytes: n * sampleBytes, steps: []step{
		newWorkerStep("epoch.stage", "files/s", n, "stage", n),
		newWorkerStep("epoch.read_cold", "files/s", n, "epoch", n, 1),
		newWorkerStep("epoch.read_warm", "files/s", n, "epoch", n, 2),
	}}
}

// newCheckpoint counts one operation per MiB.
func newCheckpoint(s scale) workload {
	shardMiB := s.of(256)
	total := processes * shardMiB
	return workload{name: "checkpoint", bytes: total * mib, twoMounts: true, steps: []step{
		newWorkerStep("checkpoint.save", "MiB/s", total, "save", shardMiB),
		newWorkerStep("checkpoint.restore_cold", "MiB/s", total, "restore", shardMiB),
	}}
}

// newPython imports pip, which every new virtual environment has without a download. An operation
// is one module loaded from the mount.
func newPython() workload {
	const run = `"$A/venv/bin/python" -I -c '
import os, sys
import pip._internal.commands.install, pip._internal.commands.list
print(sum(str(getattr(m, "__file__", "")).startswith(os.environ["A"]) for m in list(sys.modules.values())))'`
	parse := func(out string, elapsed time.Duration) (float64, int, error) {
		modules, err := strconv.Atoi(strings.TrimSpace(out))
		return elapsed.Seconds(), modules, err
	}
	input := func(b *benchmark) error {
		_, err := b.user.run("python3 -m venv venv")
		return err
	}
	return workload{name: "python", needs: "python3", input: input, steps: []step{
		{required: true, run: `cp -R --preserve=timestamps venv "$A/venv"`},
		{
			row: "python.import_cold", unit: "s", required: true, cold: true, run: run, parse: parse,
			before: strings.Replace(run, `"$A/venv/bin/python"`, "venv/bin/python", 1), // caches the interpreter
		},
		{row: "python.import_warm", unit: "s", run: run, parse: parse},
		{run: `diff -rq --no-dereference -x __pycache__ venv "$A/venv"`},
	}}
}

func newSharedDir(s scale) workload {
	n := 2 * s.of(1000)
	create := newWorkerStep("shared_dir.create", "ops/s", n, "create", n)
	// Some peers cache directories for a second.
	create.check = `listed() { test "$(ls "$A" | wc -l) $(ls "$B" | wc -l)" = "$OPS $OPS"; }
		listed || { sleep 2; listed; }`
	return workload{name: "shared_dir", twoMounts: true, steps: []step{
		create, newWorkerStep("shared_dir.create_stat", "ops/s", n/2, "create-stat", n/2),
	}}
}

func newSharedFile(s scale) workload {
	n := s.of(1000)
	rewrite := newWorkerStep("shared_file.write_read", "ops/s", n, "write-read", n)
	appendLines := newWorkerStep("shared_file.append", "ops/s", n, "append", n)
	rewrite.required, appendLines.required = false, false // they use different files
	return workload{name: "shared_file", twoMounts: true, steps: []step{rewrite, appendLines}}
}
