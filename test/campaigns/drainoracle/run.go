package drainoracle

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/storage"
)

const (
	// hangTimeout only tells a hang from a loaded machine.
	hangTimeout = 2 * time.Minute

	logFile      = "log" // in the home directory; takes the output of all commands, and the harness's own notes
	statusKilled = -1
)

// result is what the run of a plan has shown.
type result struct {
	findings []finding
	log      string
	last     *evidence
}

// runner executes a plan.
type runner struct {
	plan
	rand   *rand.Rand
	counts *summary
	site   *hosts.Site
	log    *os.File

	destination destination
	location    string // of the destination, for commands
	env         string // the assignments with which they reach it
	relay       relay

	evidence *evidence // of the latest job whose command has started
	findings []finding
}

// execute runs a plan with the binaries in bin, up to the first job with a violation. An error is a failure of the
// harness. serve returns the plan's storage, and gets a directory on the disk that a fault can fill.
func execute(p plan, bin string, serve func(dir string) *storage.Server, counts *summary) (_ result, err error) {
	// Each daemon allocates a reserve in proportion to its disk, which takes CPU time in memory.
	cfg := hosts.Config{Hosts: numHosts, Bin: bin, DiskBytes: 512 << 20}
	if p.storage.IsS3 {
		cfg.Hosts++ // for the relay, which no fault must reach
	}
	site, err := hosts.Open(cfg)
	if err != nil {
		return result{}, err
	}
	defer func() { err = errors.Join(err, site.Close()) }()

	r := &runner{plan: p, counts: counts, site: site}
	if err := hosts.WriteFile(path.Join(site.Home, logFile), ""); err != nil {
		return result{}, err
	}
	r.log, err = os.OpenFile(path.Join(site.Home, logFile), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return result{}, err
	}
	defer r.log.Close()

	server := serve(site.Shared.Dir)
	if err := r.createDestination(server); err != nil {
		return result{}, err
	}
	if server.IsS3 {
		go r.relay.run()
		defer r.relay.settle()
		defer r.relay.listener.Close()
	}
	empty, err := r.destination.read()
	if err != nil {
		return result{}, err
	}
	r.evidence = &evidence{seed: p.first, history: newHistory(empty), storage: server.Kind}

	err = r.runJobs()
	r.checkSamples()
	return result{r.findings, strings.ReplaceAll(r.readLog(), path.Dir(site.Home), ""), r.evidence}, err
}

func (r *runner) createDestination(server *storage.Server) (err error) {
	prefix := fmt.Sprint(r.first, "-", now())
	if !server.IsS3 {
		dir := path.Join(server.Direct, prefix)
		r.location = path.Join(storage.HostDir, prefix)
		if r.canFill() && !server.IsLayer {
			dir = r.site.Shared.Dir + "/results"
			r.location = dir
		}
		r.destination = directory(dir)
		return errors.Join(server.Bind(r.site), os.Mkdir(dir, 0o755), os.Chown(dir, sandbox.UserID, sandbox.UserID))
	}

	r.location = "s3://" + s3server.Bucket + "/" + prefix
	r.destination = &bucket{
		client: server.S3, prefix: prefix + "/", cache: map[objectVersion]entry{}, written: &r.relay.written,
		isVersioned: server.Name == "minio-versioned",
	}

	r.relay.server = server.S3.EndpointURL().Host
	r.relay.listener, err = r.site.Hosts[numHosts].Listen()
	if err != nil {
		return err
	}
	r.env = os.ExpandEnv("AWS_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY ") +
		"AWS_REGION=us-east-1 AWS_ENDPOINT_URL=http://" + r.relay.listener.Addr().String()
	return nil
}

func (r *runner) runJobs() error {
	for _, p := range r.jobs {
		r.note("seed %d: %v", p.seed, p)
		r.rand = rand.New(rand.NewPCG(p.seed, 1))

		logged := len(r.readLog())
		if err := r.runJob(p); err != nil || len(r.findings) > 0 {
			return err
		}
		if err := r.followJob(p, r.readLog()[logged:]); err != nil || len(r.findings) > 0 {
			return err
		}
	}
	return r.runJob(jobPlan{replicas: 1, ending: onlyRestore})
}

var undoPattern = regexp.MustCompile(`benchfs (drain undo \S+ [\w.-]+)`)

// followJob does what the owner may do between two jobs.
func (r *runner) followJob(p jobPlan, output string) error {
	wasPublishing, err := r.destination.isPublishing()
	if err != nil {
		return err
	}
	if wasPublishing {
		r.counts.add(killsInPublish, 1)
	} else if err := r.takeSample("after the job"); err != nil {
		return err
	}

	if p.isEdited {
		if err := r.editDestination(func(string) bool { return true }); err != nil {
			return err
		}
	}

	for i := 0; wasPublishing && i < p.recoveryKills; i++ {
		crash := pick(r.rand, formatCrash("step", r.rand.IntN(3)), formatCrash("step", r.rand.IntN(12)),
			formatCrash("finish", 0))
		if r.runRecovery(crash) == statusKilled {
			r.counts.add(killsInRecovery, 1)
		}
	}
	if p.isRecovered {
		r.runRecovery("")
		if err := r.takeSample("after drain recover"); err != nil {
			return err
		}
	} else if wasPublishing {
		r.counts.add("recoveries left to the next job", 1)
	}

	undo := undoPattern.FindStringSubmatch(output)
	if undo == nil || !p.isUndone {
		return nil
	}

	return r.undo(undo[1])
}

func (r *runner) undo(args string) error {
	r.checkSamples()
	r.note("%s", args)
	status, err := r.runCommand(context.Background(), 0, "", args)
	if err != nil {
		return err
	}

	if status == 0 {
		// The owner gives up the final state, but nothing that 'drain wait' has promised.
		r.evidence.promises = slices.DeleteFunc(r.evidence.promises, func(p promise) bool { return p.covers == never })
		r.counts.add("last rounds undone", 1)
	} else {
		r.report(needlessFailure, "benchfs %s: status %d", args, status)
	}
	return r.takeSample("after drain undo")
}

// start starts benchfs on a host.
func (r *runner) start(host int, env, args string) (*hosts.Command, error) {
	return r.site.Hosts[host].Start(fmt.Sprintf("%s %s exec benchfs %s >>%s 2>&1", r.env, env, args, logFile))
}

// runCommand returns the status of benchfs, and kills it if ctx ends first.
func (r *runner) runCommand(ctx context.Context, host int, env, args string) (int, error) {
	c, err := r.start(host, env, args)
	if err != nil {
		return 0, err
	}
	defer c.Process.Kill()

	ctx, cancel := context.WithTimeout(ctx, hangTimeout)
	defer cancel()
	return c.Wait(ctx)
}

// runRecovery runs 'benchfs drain recover'. It must succeed, unless the failpoint kills it.
func (r *runner) runRecovery(crash string) (status int) {
	args := "drain recover " + r.location
	r.note("%s %s", args, crash)
	status, err := r.runCommand(context.Background(), 0, "BENCHFS_FAILPOINTS='"+crash+"'", args)
	r.relay.settle()
	if err != nil || status > 0 || status == statusKilled && crash == "" {
		r.report(needlessFailure, "benchfs %s: status %d, error %v", args, status, err)
	}
	return status
}

// takeSample reads a destination that no process uses.
func (r *runner) takeSample(name string) error {
	begin := now()
	stored, err := r.destination.read()
	if err != nil {
		return err
	}
	r.evidence.samples = append(r.evidence.samples, sample{name, decode(stored), interval{begin, now()}})
	return nil
}

// checkSamples must not run while calls are in progress.
func (r *runner) checkSamples() {
	r.counts.add("samples checked", len(r.evidence.samples))
	r.findings = append(r.findings, r.evidence.check()...)
	r.evidence.samples = nil
}

// editDestination adds, replaces or overwrites a few files. No round may be in progress, since a drain takes no lock
// between its look at a file and its replacement.
func (r *runner) editDestination(mayReplace func(name string) bool) error {
	stored, err := r.destination.read()
	if err != nil {
		return err
	}
	for range 1 + r.rand.IntN(3) {
		name := pick(r.rand, slices.Sorted(maps.Keys(stored))...)
		if isRegular(stored["table"].Mode) && r.rand.IntN(4) == 0 { // the most likely to be patched
			name = "table"
		}
		old := stored[name]
		isEdit := slices.ContainsFunc(r.evidence.edits, func(e edit) bool { return e.data == old.Data })
		if isEdit || path.Base(name) == eventsFile || isSymlink(old.Mode) || strings.HasPrefix(name, survivorsPrefix) {
			continue
		}
		if isRegular(old.Mode) && !mayReplace(name) {
			continue
		}

		// No listing may ever show what the owner writes there; see bucket.read.
		if b, ok := r.destination.(*bucket); ok && b.isVersioned {
			key := b.prefix + name
			if b.written.hasAncestor(key) || isDir(old.Mode) && b.written.hasAncestor(key+"/") {
				continue
			}
		}

		// The size stays if it can, which makes the edit harder to notice.
		data := fmt.Sprint("edit-", now())
		if isDir(old.Mode) {
			name = path.Join(name, data)
		}
		data += old.Data[min(len(data), len(old.Data)):]

		// The contract excludes an edit that keeps both the size and the mtime, which can have whole seconds only.
		if r.storage.Limits.Has(store.NoExactMtimes) && time.Duration(now()-old.Mtime).Abs() < 2*time.Second {
			data += "+"
		}
		inPlace := isRegular(old.Mode) && r.rand.IntN(2) == 0
		r.note("the owner writes %q, in place: %t", name, inPlace)
		if err := r.destination.write(name, data, inPlace); err != nil {
			return err
		}

		stored, err = r.destination.read()
		if err != nil {
			return err
		}
		made := edit{data: data, dirMtime: stored[path.Dir(name)].Mtime, at: now()}
		for link, e := range decode(stored) {
			if e.Data == data {
				made.names = append(made.names, link)
			}
		}
		r.evidence.edits = append(r.evidence.edits, made)
		r.counts.add("edits by the owner", 1)
	}
	return nil
}

func (r *runner) report(v violation, format string, args ...any) {
	r.findings = append(r.findings, finding{v, fmt.Sprintf(format, args...)})
}

// note may be called concurrently.
func (r *runner) note(format string, args ...any) {
	fmt.Fprintf(r.log, "== %s %s\n", formatTime(now()), fmt.Sprintf(format, args...))
}

func (r *runner) readLog() string { return readFile(r.log.Name()) }

// readFile returns "" for a missing file.
func readFile(name string) string {
	text, _ := os.ReadFile(name)
	return string(text)
}
