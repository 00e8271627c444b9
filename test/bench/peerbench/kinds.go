package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

const (
	// jobPrefix starts the names of the seeded rows that count toward the means.
	jobPrefix = "job."
	// probePrefix starts the names of those that only compare BenchFS with itself.
	probePrefix = "probe."
)

// The phases of a seed's workload. All kinds write before any reads, so that the caches are emptied only once. Removals
// come last, because servers free the space in the background.
const (
	writePhase = iota
	readPhase
	checkPhase
	removePhase
	phases
)

// drawer draws the steps of one group. docs/contributing/benchmarks.md names the program behind each.
type drawer struct {
	*rand.Rand
	scale scale
	group string
	steps *[phases][]step
}

// drawWorkload returns the job and probe rows. The total work of a row hardly depends on its number of ranks.
func drawWorkload(seed uint64, s scale) workload {
	type group struct {
		kind, variant string // the variants of a kind get the same random numbers
		draw          func(drawer)
	}
	groups := []group{
		{"model", "", drawer.drawModelLoad},
		{"dataset", "", drawer.drawDataset},
		{"checkpoint", "", drawer.drawCheckpoint},
		{"small", "", drawer.drawSmallFiles},
		{"barrier", "", drawer.drawBarrier},
		{"log", "", func(d drawer) { d.drawLog("log_open", 9000, false) }},
		{"echo", "", func(d drawer) { d.drawLog("log_reopen", 2400, true) }},
		{"create", "", func(d drawer) { d.drawSmallTwin(hashedNames, "", jobPrefix+"remove_hashed") }},
		{"seq", "_local", func(d drawer) { d.drawSequential(false) }},
		{"seq", "_remote", func(d drawer) { d.drawSequential(true) }},
	}
	for _, names := range []naming{numberedNames, hashedNames} {
		groups = append(groups,
			group{"create", "_" + string(names), func(d drawer) {
				d.drawSmallTwin(names, probePrefix+d.group, probePrefix+"remove_"+string(names))
			}},
			group{"save", "_" + string(names), func(d drawer) { d.drawCheckpointTwin(names) }})
	}
	for _, ranks := range []int{1, maxRanks} {
		groups = append(groups,
			group{"read", fmt.Sprint("_", ranks), func(d drawer) { d.drawOneFile(buffered, ranks) }},
			group{"mmap", fmt.Sprint("_", ranks), func(d drawer) { d.drawOneFile(mapped, ranks) }})
	}

	// No row always follows the same other one, or always meets new servers.
	var steps [phases][]step
	steps[readPhase] = []step{{cold: true, run: "true"}}
	for _, i := range rand.New(rand.NewChaCha8(hash(seed))).Perm(len(groups)) {
		g := groups[i]
		g.draw(drawer{rand.New(rand.NewChaCha8(hash(seed, g.kind))), s, g.kind + g.variant, &steps})
	}
	// The job rows store up to 4 GiB. The probes add 9 GiB, but have only one replica.
	bytes := s.of(4096 * mib)
	return workload{name: fmt.Sprint("seed ", seed), seed: seed, bytes: bytes, steps: slices.Concat(steps[:]...)}
}

// split returns the parts of a workload that run on servers of their own. Systems that are compared must have done the
// same work before a row, but the peers skip the probes, and an old build usually runs only the sequential reads.
func (w workload) split() (parts []workload) {
	if w.seed == 0 {
		return []workload{w}
	}
	prefixes := []string{realPrefix, jobPrefix, probePrefix + "seq_", probePrefix}
	partOf := map[string]int{}
	for _, s := range w.steps {
		if s.row != "" {
			partOf[s.group] = slices.IndexFunc(prefixes, func(p string) bool { return strings.HasPrefix(s.row, p) })
		}
	}
	for i, prefix := range prefixes {
		part := w
		isForeign := func(s step) bool {
			if s.group == "" { // it empties the caches
				return prefix == realPrefix
			}
			return partOf[s.group] != i
		}
		part.steps = slices.DeleteFunc(slices.Clone(w.steps), isForeign)
		parts = append(parts, part)
	}
	return parts
}

func pick[T any](d drawer, choices ...T) T { return choices[d.IntN(len(choices))] }

func (d drawer) flip() bool                { return pick(d, false, true) }
func (d drawer) between(low, high int) int { return interpolate(low, high, d.Float64()) }

// drawRequest ranges from the 64 KiB of Python's shutil to a whole tensor.
func (d drawer) drawRequest() int { return 64 * kib << d.IntN(8) }

func roundUp(n, unit int) int { return (n + unit - 1) / unit * unit }

// add appends a step, which is not measured if row is empty. The result is valid until the next call.
func (d drawer) add(phase int, row string, t task) *step {
	steps := append(d.steps[phase], step{row: row, unit: "s", group: d.group, required: true, task: &t})
	d.steps[phase] = steps
	return &steps[len(steps)-1]
}

func (d drawer) addCheck(phase int, op operation, t task) {
	t.Op = op
	t.Hosts = []int{0}
	t.Ranks = 1
	d.add(phase, "", t)
}

// addReadBack verifies files that no row reads.
func (d drawer) addReadBack(t task) {
	d.add(checkPhase, "", task{
		fileSet: t.fileSet, Op: opRead, Hosts: t.Hosts, Ranks: t.Ranks, Shift: 1, Access: buffered, RequestBytes: mib,
	})
}

// addInput has the first host write the files that a row reads, as a download does.
func (d drawer) addInput(t task) {
	large := t.MinBytes >= mib
	d.add(writePhase, "", task{
		fileSet: t.fileSet, Op: opWrite, Hosts: []int{0}, Ranks: 1, Access: buffered, RequestBytes: mib,
		Sync: large, Evict: large,
	})
}

// drawTask draws what all kinds have.
func (d drawer) drawTask() task {
	ranks := 1 + d.IntN(maxRanks)
	return task{Hosts: []int{0, 1, 2}, Ranks: ranks, fileSet: fileSet{
		Dir: d.group, Seed: d.Uint64(), Owners: siteHosts * ranks, Leaves: d.scale.of(64),
		Names: pick(d, numberedNames, hashedNames, randomNames), Dirs: pick(d, flatDirs, perRankDirs, deepDirs),
	}}
}

// drawSmall scales the number of files.
func (d drawer) drawSmall(files, minBytes, maxBytes int) task {
	t := d.drawTask()
	t.Files = roundUp(d.scale.of(files), t.Owners)
	t.MinBytes = minBytes
	t.MaxBytes = maxBytes
	return t
}

// drawLarge scales the size of the files, which are in one directory.
func (d drawer) drawLarge(files, totalMiB int) task {
	t := d.drawTask()
	t.Dirs = flatDirs
	t.Files = files
	t.MinBytes = roundUp(d.scale.of(totalMiB*mib)/files, mib)
	t.MaxBytes = t.MinBytes
	return t
}

func (d drawer) drawWrite(t task) task {
	t.Op = opWrite
	t.Access = buffered
	t.RequestBytes = d.drawRequest()
	t.Shuffled = d.flip()
	t.Rename = d.flip()
	t.Python = d.flip()
	return t
}

func (d drawer) drawRead(t task, op operation, accesses ...access) task {
	t.Op = op
	t.Access = pick(d, accesses...)
	t.RequestBytes = d.drawRequest()
	t.Python = d.flip() && t.Access == buffered
	t.Advise = d.flip() && t.Access == mapped
	return t
}

func (d drawer) drawPiece(how access, low, high int) int {
	if how == direct {
		return roundUp(d.between(low, high), blockBytes)
	}
	return d.between(low, high)
}

func (d drawer) drawModelLoad() {
	t := d.drawRead(d.drawLarge(1+d.IntN(4), 640), opLoad, buffered, mapped, direct)
	t.PieceBytes = d.drawPiece(t.Access, mib, 32*mib)
	t.Shuffled = d.flip()
	t.Reopen = d.flip()
	t.Split = d.flip() || t.Access == direct // without a page cache to share, loaders divide the work
	d.addInput(t)
	d.add(readPhase, jobPrefix+"model_load", t)
}

func (d drawer) drawDataset() {
	typical := d.between(32*kib, 256*kib) // ImageNet's mean is 110 KiB
	files := d.drawSmall(4500, typical/2, 2*typical)
	d.add(writePhase, jobPrefix+"dataset_write", d.drawWrite(files))
	t := d.drawRead(files, opRead, buffered, buffered, mapped, direct)
	t.Epoch = 1
	d.add(readPhase, jobPrefix+"epoch_1", t)
	t.Epoch = 2
	d.add(readPhase, jobPrefix+"epoch_2", t).required = false
	d.addCheck(checkPhase, opCheckNames, files)
}

// drawShards returns the files of a checkpoint, and the task that saves them.
func (d drawer) drawShards() (files, save task) {
	files = d.drawTask()
	files.Files = files.Owners * pick(d, 1, 2)
	files.MinBytes = roundUp(d.scale.of(768*mib)/files.Files, blockBytes)
	files.MaxBytes = files.MinBytes
	save = d.drawWrite(files)
	save.Access = pick(d, buffered, buffered, direct)
	if save.Access == buffered {
		save.HeaderBytes = d.between(128, blockBytes)
	}
	save.Sync = d.flip()
	return files, save
}

func (d drawer) drawCheckpoint() {
	files, save := d.drawShards()
	d.add(writePhase, jobPrefix+"checkpoint_save", save)
	t := d.drawRead(files, opRead, buffered, mapped, direct)
	t.Shift = d.IntN(siteHosts)
	d.add(readPhase, jobPrefix+"checkpoint_restore", t)
	d.addCheck(checkPhase, opCheckNames, files)
}

func (d drawer) drawSmallFiles() {
	files := d.drawSmall(4500, 256, d.between(2*kib, 16*kib))
	d.add(writePhase, jobPrefix+"small_create", d.drawWrite(files))
	t := d.drawRead(files, opRead, buffered)
	t.Shift = 1
	t.Shuffled = d.flip()
	t.Stat = d.flip()
	d.add(readPhase, jobPrefix+"small_read", t)
	files.Shuffled = d.flip()
	d.addRemoval(jobPrefix+"small_remove", files)
}

func (d drawer) addRemoval(row string, t task) {
	t.Op = opRemove
	t.Shift = d.IntN(siteHosts)
	d.add(removePhase, row, t)
	d.addCheck(removePhase, opCheckEmpty, t)
}

func (d drawer) drawBarrier() {
	t := d.drawSmall(1200, 0, 0)
	t.Op = opBarrier
	t.Dirs = flatDirs
	t.Python = d.flip()
	d.add(writePhase, jobPrefix+"barrier", t)
	d.addCheck(checkPhase, opCheckNames, t)
}

func (d drawer) drawLog(row string, lines int, reopen bool) {
	t := d.drawLarge(1, 0)
	t.Op = opAppend
	t.Count = d.scale.of(lines / t.Owners)
	t.PieceBytes = d.between(32, 512)
	t.Reopen = reopen
	d.addInput(t) // a peer fails if all ranks create it
	d.add(writePhase, jobPrefix+row, t)
	d.addCheck(checkPhase, opCheckLog, t)
}

// drawSmallTwin fixes what would hide a preference for numbered names: it works in place, in order, in one directory.
func (d drawer) drawSmallTwin(names naming, createRow, removeRow string) {
	files := d.drawSmall(4500, 256, d.between(2*kib, 16*kib))
	files.Names = names
	files.Dirs = flatDirs
	t := d.drawWrite(files)
	t.Shuffled = false
	t.Rename = false
	d.add(writePhase, createRow, t)
	d.addReadBack(files)
	d.addRemoval(removeRow, files)
}

func (d drawer) drawCheckpointTwin(names naming) {
	_, t := d.drawShards()
	t.Names = names
	t.Rename = false // a temporary name would be the same for both twins
	d.add(writePhase, probePrefix+d.group, t)
	d.addReadBack(t)
}

// drawStream reads one file in order, as 'dd bs=1M' does.
func (d drawer) drawStream(how access, ranks, sizeMiB int) task {
	t := d.drawLarge(1, sizeMiB)
	t.Op = opLoad
	t.Ranks = ranks
	t.Access = how
	t.RequestBytes = mib
	t.PieceBytes = t.MaxBytes
	return t
}

func (d drawer) drawOneFile(how access, ranks int) {
	t := d.drawStream(how, ranks, 640)
	d.addInput(t)
	d.add(readPhase, probePrefix+d.group, t)
}

// drawSequential has one rank read a file that is stored on the first host.
func (d drawer) drawSequential(remote bool) {
	t := d.drawStream(buffered, 1, 2048)
	t.Hosts = []int{0}
	if remote {
		t.Hosts = []int{1}
	}
	const pin = `mkdir "$A/%s"; [ ! -e job.env ] || benchfs layout set --placement local-first /work/%[1]s`
	d.steps[writePhase] = append(d.steps[writePhase], step{group: d.group, run: fmt.Sprintf(pin, t.Dir)})
	d.addInput(t)
	d.add(readPhase, probePrefix+d.group, t).checkSent = func(sent int) error {
		// The margin is for heartbeats and metrics.
		if remote && sent < t.MaxBytes || !remote && sent > t.MaxBytes/10+2*mib {
			return fmt.Errorf("hosts sent %d bytes for a file of %d, which is not where it should be", sent, t.MaxBytes)
		}
		return nil
	}
}
