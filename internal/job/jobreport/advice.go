package jobreport

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/base/htmlpage"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

// rules names each cause, and says what to do about it. test/integration/causes follows the advice, and
// measures the gain.
var rules = [...]struct {
	kind, title string
	explain     func(facts) (evidence, advice string)
}{
	ioprofile.TinyWrites:    {"tiny-writes", "Tiny writes", explainTinyWrites},
	ioprofile.TinyReads:     {"tiny-reads", "Tiny reads", explainTinyReads},
	ioprofile.SmallSyncs:    {"fsync", "fsync of small changes", explainSyncs},
	ioprofile.LockWaits:     {"locks", "Lock contention", explainLocks},
	ioprofile.SmallRequests: {"small-requests", "Small requests", explainSmallRequests},
	ioprofile.Metadata:      {"metadata", "Metadata", explainMetadata},
	ioprofile.Copying:       {"copying", "Copying data", explainCopying},
	ioprofile.Source:        {"source", "The source", explainSource},
	ioprofile.Network:       {"network", "The network", explainNetwork},
	ioprofile.Disk:          {"disk", "The disks", explainDisk},
	ioprofile.Drain:         {"drain", "The drain", explainDrain},
	ioprofile.Unavailable:   {"unavailable", "An unavailable node", explainUnavailable},
	ioprofile.StarvedCPU:    {"cpu", "Starved CPUs", explainCPU},
	unexplained:             {"unexplained", "Unexplained", explainRemainder},
}

// facts is what is known about a finding.
type facts struct {
	report *Report
	mount  mount
	cause  ioprofile.Cause
	where  []string
}

// describeRequests returns the start of a sentence. The cause must be a class of requests.
func (f facts) describeRequests(noun string) string {
	s := f.mount.Classes[f.cause]
	return fmt.Sprintf("%s made %s of %s on average",
		f.mount.node, formatPlural(s.Count, noun), bytesize.Format(s.Bytes/max(s.Count, 1)))
}

// describePeer returns a sentence to append, or "".
func (f facts) describePeer() string {
	p := f.mount.Peers[f.cause]
	if p.Addr == "" {
		return ""
	}
	name := ioprofile.Printable(cmp.Or(f.report.nodeNames[p.Addr], p.Addr))
	return fmt.Sprintf(" %s of that time was in calls to %s, or in those that it passed on.",
		htmlpage.FormatPercent(p.Share), name)
}

// countWriters returns the number of nodes that have written to the first path, if that is a file.
func (f facts) countWriters() (writers int) {
	isWritten := func(e ioprofile.Entry) bool { return len(f.where) > 0 && e.Path == f.where[0] && e.WriteBytes > 0 }
	for _, n := range f.report.Nodes {
		if slices.ContainsFunc(n.mount.Files, isWritten) {
			writers++
		}
	}
	return writers
}

func explainTinyWrites(f facts) (evidence, advice string) {
	advice = "Buffer the output and write 64 KiB or more at a time. In Python, remove flush=True, " +
		"buffering=0 and -u; in C++, use '\\n' instead of std::endl; in C, use fwrite without fflush."
	if f.countWriters() > 1 {
		advice += " Give each node its own file: a mount cannot buffer writes to a file that other nodes are writing."
	}
	return f.describeRequests("write") + ", each a round trip to the mount.", advice
}

func explainTinyReads(f facts) (evidence, advice string) {
	return f.describeRequests("read") + " that bypassed the page cache.",
		"Read 64 KiB or more at a time, or let the kernel cache the file: open it read-only and " +
			"without O_DIRECT, after its writers have closed it."
}

func explainSyncs(f facts) (evidence, advice string) {
	return f.describeRequests("sync") + ", by fsync or synchronous writes.",
		"Sync once per checkpoint or batch, not per record, and do not open files with O_SYNC or O_DSYNC. " +
			"Other nodes see the data without fsync. With SQLite, put many statements in one transaction."
}

func explainLocks(f facts) (evidence, advice string) {
	requests := formatPlural(f.mount.Classes[f.cause].Count, "request")
	return fmt.Sprintf("%s of %s found the lock taken, and the caller waited or polled.", requests, f.mount.node),
		"Give each process its own file and merge them afterwards, or lock only the byte range " +
			"that it changes. Do not compute while holding the lock. Appends with O_APPEND need no lock."
}

func explainSmallRequests(f facts) (evidence, advice string) {
	return f.describeRequests("small transfer") + ", whose round trips cost more than their data.",
		"Read and write 1 MiB at a time, and pack small files into large ones, such as tar shards or HDF5. " +
			"If the requests must be small, make many at once, as with more workers in a data loader."
}

func explainMetadata(f facts) (evidence, advice string) {
	var requests int64
	for _, s := range f.mount.Timeline {
		requests += s.Metadata
	}
	advice = "Use fewer and larger files, such as tar shards or HDF5, and keep them open."
	if f.isInSharedDirectory() {
		advice += " Give each node its own output directory, and do not poll files that other nodes are changing."
	}
	return fmt.Sprintf("%s made %s to find, list, open or change files.",
		f.mount.node, formatPlural(requests, "request")), advice
}

// isInSharedDirectory reports whether several nodes have been busy in the directory of any of the finding's paths.
func (f facts) isInSharedDirectory() bool {
	return slices.ContainsFunc(f.report.Directories, func(dir Entry) bool {
		// A final slash makes path.Dir return the directory itself.
		isIn := func(where string) bool { return path.Dir(where) == path.Clean(dir.Path) }
		return dir.Nodes > 1 && slices.ContainsFunc(f.where, isIn)
	})
}

func explainCopying(f facts) (evidence, advice string) {
	return fmt.Sprintf("%s, and its mount used %s of CPU time.",
			f.describeRequests("large transfer"), toSeconds(f.mount.CPU.Running)),
		"Move less data, or spread the I/O over more processes and nodes. For data that is read again, " +
			"let the kernel cache it: open it read-only and without O_DIRECT."
}

// wasteFactor is how many times more than it reads a job must fetch to be told so. It is above what readahead adds to
// sequential reads.
const wasteFactor = 2

func explainSource(f facts) (evidence, advice string) {
	r := f.report
	i := slices.IndexFunc(r.Attached, func(a Attached) bool {
		return len(f.where) > 0 && strings.HasPrefix(f.where[0], strings.TrimSuffix(a.Dir, "/")+"/")
	})

	// A path that is neither in an attached directory nor above one can only have waited for a drain's destination.
	mayBeBelow := func(a Attached) bool { return len(f.where) == 0 || strings.HasPrefix(a.Dir, f.where[0]) }
	if i < 0 && r.Drain != nil && !slices.ContainsFunc(r.Attached, mayBeBelow) {
		return "These files were only at the drain's destination: they were restored from it, or released for space.",
			"Give the job enough --scratch for the files that it reads again. After a restart, read only the " +
				"newest checkpoint. Write new files instead of changing old ones, which are first fetched whole."
	}

	evidence = "Requests waited for data or names that the nodes had not cached."
	advice = "Fetch ahead of the readers: name what the job reads in --attach-fill, and give it enough --scratch " +
		"to keep that. Read more files at once, and raise any --attach-requests."
	if i < 0 {
		return evidence, advice
	}

	if f.countWriters() > 0 {
		return "The job changed an attached file, which is first fetched whole.",
			"Write the changes to a new file, or use --stage-in for the files that the job changes."
	}

	// The mounts do not count their reads by source, so there are only these two upper bounds.
	a := r.Attached[i]
	read := min(a.ServedBytes, r.ReadBytes)
	if read == 0 {
		return evidence, advice
	}
	evidence += fmt.Sprintf(" The hit rate of %s was %s.", a.Dir, htmlpage.FormatPercent(a.HitRate))
	if a.FetchedBytes < wasteFactor*read {
		return evidence, advice
	}
	evidence += fmt.Sprintf(" The job fetched %s, at least %d times what it read there.",
		bytesize.Format(a.FetchedBytes), a.FetchedBytes/read)

	// Only the fill and readahead fetch what no program has requested.
	if a.FilledBytes > (a.FetchedBytes-read)/2 {
		return evidence, "Downloads that the job does not need compete with its reads. " +
			"Give --attach-fill only the paths that it reads, or none."
	}
	return evidence, "Most of that was readahead beyond the parts that the job needs. " +
		"Store those parts in files of their own, or read each file to its end."
}

func explainNetwork(f facts) (evidence, advice string) {
	// A node cannot time a request before it has read it, so the caller cannot tell that delay from the network's.
	return "Data was on its way between hosts, or an overloaded node was slow to accept it." + f.describePeer(),
		"Check the load of the nodes. Choose a faster network with --interface, or RDMA with --transport ucx. " +
			"Send less: use fewer --replicas, and read files on the node that wrote them, " +
			"after 'benchfs layout set --placement local-first DIR'."
}

// describeSlowDisk returns sentences about the slowest disk, or "" if none stands out.
func (r *Report) describeSlowDisk() string {
	if len(r.Disks) == 0 || r.Disks[0].Slow == "" {
		return ""
	}
	d := r.Disks[0]
	return fmt.Sprintf("The disk %s:%s is slow. %s", d.Node, d.Dir, d.Slow)
}

func explainDisk(f facts) (evidence, advice string) {
	if slow := f.report.describeSlowDisk(); slow != "" {
		return slow, fmt.Sprintf("On %s, look for errors (dmesg) and other users of the disk (iostat -x). "+
			"Give --scratch a faster drive, leave the node out of the next job, "+
			"or run 'benchfs cluster decommission %[1]s'.",
			f.report.Disks[0].Node)
	}

	// The mount knows only the heads of the chains that it has waited for.
	evidence = "The nodes were reading and writing their disks."
	if disks := f.report.Disks; len(disks) > 1 {
		d := slices.MaxFunc(disks, func(a, b Disk) int { return cmp.Compare(a.sumTime(), b.sumTime()) })
		evidence += fmt.Sprintf(" The busiest was %s:%s.", d.Node, d.Dir)
	}
	return evidence,
		"Give --scratch a faster drive, and repeat it for each drive that the nodes have. " +
			"Spread the I/O over more nodes, or use fewer --replicas."
}

func explainDrain(f facts) (evidence, advice string) {
	if d := f.report.Drain; d != nil && d.SpaceWait > d.Paused {
		return "The disks were full, so writes waited for the drain to copy files out and release them.",
			"Give the job more --scratch space or more nodes, raise any --drain-limit, or save less often."
	}
	return "Writes waited while the drain took a consistent state of their directory.",
		"Raise --drain-interval, and keep temporary files outside the drained directory."
}

func explainUnavailable(f facts) (evidence, advice string) {
	return "Requests were retried because a node did not respond, or there was no leader." + f.describePeer(),
		"Look for the reason in the job's output and in that node's dmesg, and leave the node out of the next job. " +
			"With --replicas 2, reads continue from another node."
}

func explainCPU(f facts) (evidence, advice string) {
	cpu := f.mount.CPU
	return fmt.Sprintf("Together, the threads of the mount on %s ran for %s, and waited %s for a CPU.",
			f.mount.node, toSeconds(cpu.Running), toSeconds(cpu.Queued)),
		"Leave BenchFS a core or two on each node: start fewer ranks, workers or threads (OMP_NUM_THREADS), " +
			"or request more CPUs. Ranks that spin while they wait, as in MPI, keep their cores busy too."
}

func explainRemainder(facts) (evidence, advice string) {
	return "No measurement covers this time. It includes rate limits, queues within the nodes, " +
			"and requests that had not ended.",
		"Run 'benchfs top' during the job, and look at the slow requests in the web UI."
}
