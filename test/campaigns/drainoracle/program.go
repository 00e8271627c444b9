package drainoracle

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"
)

const (
	numHosts = 3
	// maxRanks is the most programs on one host, as on a node with eight GPUs.
	maxRanks = 8

	chunkBytes = 64 << 10
	// maxWriteBytes fits into one FUSE request, so that a write takes effect at once.
	maxWriteBytes = 256 << 10
	// tableBytes is enough for a file in a directory to be patched in place.
	tableBytes = 3 << 19
	// largeBytes makes three parts of an S3 upload, so that a patch can leave some of them alone.
	largeBytes = 17 << 20

	// These keep a tree so small that its names and files are used again and again.
	maxDepth, maxHandles = 4, 4
)

var (
	plainNames = []string{"a", "b", "c", "d", "e", "f"}
	// oddNames need quoting, or look as if they had a meaning for a drain.
	oddNames = []string{
		".benchfs", ".benchfs_", ".benchfs-stage-1", "a.benchfs-conflict-1", "a_$folder$", "DONE", "step-1", "x.log",
		"a.tmp", "-r f", "%2F+&?#", "é日本", "two\nlines",
	}
	// rawNames cannot be part of a key in S3.
	rawNames = []string{"\xff\xfe", strings.Repeat("n", 255)}
)

// getNoise returns the bytes from which all writes take theirs.
var getNoise = sync.OnceValue(func() string {
	data := make([]byte, 4*maxWriteBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data) // never fails
	return string(data)
})

func pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

// workload is what the programs of a job share.
type workload struct {
	execute func(host int, r request) (read string, _ error)
	names   []string // used besides plainNames

	mu sync.Mutex
	*history
	claims     []*claim
	steps      int              // that have ended
	lastHandle int              // also makes temporary names unique
	messages   [numHosts]string // for a program on each host: a directory in which to continue
	failed     [numHosts]bool   // a call has failed on the host, which then makes no more
}

// claim is what a step depends on or changes. A path includes all that is below it.
type claim struct {
	host   int
	paths  []string
	files  []ino
	record string // set if the step only appends this
}

func (c *claim) conflicts(other *claim) bool {
	// The order of concurrent appends is unknown, but does not matter if they are equal.
	if c.record != "" && c.record == other.record {
		return false
	}
	for _, a := range c.paths {
		if slices.ContainsFunc(other.paths, func(b string) bool { return isWithin(a, b) || isWithin(b, a) }) {
			return true
		}
	}
	return slices.ContainsFunc(c.files, func(i ino) bool { return slices.Contains(other.files, i) })
}

// tryClaim returns nil if the step is empty or conflicts with another. It needs w.mu.
func (w *workload) tryClaim(host int, step []request) *claim {
	c := &claim{host: host}
	for _, r := range step {
		if opened := w.handles[r.Handle]; opened != nil {
			c.files = append(c.files, opened.file)
		}
		for _, name := range []string{r.Path, r.To} {
			if name == "" {
				continue
			}
			c.paths = append(c.paths, name)
			if i := w.current.lookup(name); i != 0 {
				c.files = append(c.files, i)
			}
		}
	}
	if len(step) == 1 && step[0].Op == opAppend {
		c.record = step[0].Data
	}

	if len(step) == 0 || slices.ContainsFunc(w.claims, c.conflicts) {
		return nil
	}
	w.claims = append(w.claims, c)
	return c
}

// perform executes and records requests until one fails.
func (w *workload) perform(host int, step ...request) error {
	for _, r := range step {
		w.mu.Lock()
		c := w.begin(host, r, now())
		w.mu.Unlock()

		read, err := w.execute(host, r)

		w.mu.Lock()
		w.finish(c, err, now())
		if r.Op == opRead && err == nil {
			c.diff = w.current.diffRead(c, read)
		}
		w.mu.Unlock()
		if err != nil {
			return err
		}
	}
	return nil
}

// performClaimed performs a step, and gives up its claim.
func (w *workload) performClaimed(held *claim, step []request) {
	err := w.perform(held.host, step...)

	// A failed call may still take effect at any time, so its claim stays. The other hosts continue: what they do
	// after one has lost its changes must not reach the destination.
	w.mu.Lock()
	defer w.mu.Unlock()
	if err != nil {
		w.failed[held.host] = true
		return
	}
	w.claims = slices.DeleteFunc(w.claims, func(c *claim) bool { return c == held })
}

func (w *workload) countSteps() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.steps
}

// program draws steps, which are short series of calls that must succeed. It tends to stay on one host and in one
// directory, since only a mount that is left alone gets delegations and buffers its changes.
type program struct {
	*workload
	rand     *rand.Rand
	isSerial bool // it is the only program, and moves between the hosts
	isLarge  bool // it keeps a file of largeBytes
	host     int
	rank     int // among the programs on its host
	dir      string
}

// runStep runs one step, unless the claims of others leave it none.
func (p *program) runStep() {
	step, held := p.claimStep()
	if held == nil {
		return
	}
	p.performClaimed(held, step)

	p.mu.Lock()
	defer p.mu.Unlock()
	p.steps++
	if p.oneIn(10) {
		p.messages[p.rand.IntN(numHosts)] = p.dir
	}
}

func (p *program) claimStep() ([]request, *claim) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.isSerial && (p.failed[p.host] || p.oneIn(6)) {
		p.host = p.rand.IntN(numHosts)
	}
	if p.failed[p.host] {
		return nil, nil
	}

	// Each call in progress doubles the states that the checker must try. But a host that is stalled with all of its
	// ranks must not stop the others, so each may always run one step.
	if len(p.claims) >= maxRanks && slices.ContainsFunc(p.claims, func(c *claim) bool { return c.host == p.host }) {
		return nil, nil
	}
	if dir := p.messages[p.host]; dir != "" {
		p.dir = dir
		p.messages[p.host] = ""
	}

	// The programs keep running while the plan waits for the drain, which takes long on a slow machine. If their
	// undrained files filled the disks meanwhile, ENOSPC would be correct, and could not be told from a bug. A program
	// that cannot clean up takes a usual step, because the plan also waits for steps.
	if p.countPinnedBytes() > pinnedBudget {
		for range 5 {
			step := p.drawCleanUp()
			if c := p.tryClaim(p.host, step); c != nil {
				return step, c
			}
		}
	}

	for range 20 {
		if !isDir(p.stat(p.dir).mode) || p.oneIn(12) {
			p.dir = p.pickDir()
		}
		step := pick(p.rand, stepKinds...)(p)
		if c := p.tryClaim(p.host, step); c != nil {
			return step, c
		}
	}
	return nil, nil
}

// stepKinds has the more likely ones several times. Each returns nil if what it has drawn is not possible.
var stepKinds = []func(*program) []request{
	(*program).drawWrite, (*program).drawWrite, (*program).drawWrite, (*program).drawWrite,
	(*program).drawUse, (*program).drawUse, (*program).drawUse, (*program).drawUse,
	(*program).drawRead, (*program).drawRead, (*program).drawRead, (*program).drawRead,
	(*program).drawLog, (*program).drawLog,
	(*program).drawEvent, (*program).drawEvent,
	(*program).drawTable, (*program).drawTable,
	(*program).drawMkdir, (*program).drawMkdir,
	(*program).drawRename, (*program).drawRename, (*program).drawRename,
	(*program).drawReplace,
	(*program).drawCycle,
	(*program).drawLink, (*program).drawLink,
	(*program).drawSymlink,
	(*program).drawChmod,
	(*program).drawSetMtime,
	(*program).drawRemove,
	(*program).drawNewTop,
}

func (p *program) oneIn(n int) bool { return p.rand.IntN(n) == 0 }

// stat returns mode 0 for a name that does not exist.
func (p *program) stat(name string) inode { return p.current[p.current.lookup(name)] }

func (n inode) isWritable() bool { return n.mode&0o600 == 0o600 }

// canSet reports whether a name may be created, replaced or removed. A directory that moves must itself be writable.
func (p *program) canSet(name string) bool {
	n := p.stat(name)
	return p.stat(path.Dir(name)).isWritable() && (!isDir(n.mode) || n.isWritable())
}

func (p *program) canCreate(name string) bool { return p.stat(name).mode == 0 && p.canSet(name) }

func (p *program) pickDir() string {
	dirs := []string{topDir}
	for name, i := range p.current.list(".") {
		if isDir(p.current[i].mode) && name != "." && strings.Count(name, "/") < maxDepth {
			dirs = append(dirs, name)
		}
	}
	slices.Sort(dirs)
	return pick(p.rand, dirs...)
}

func (p *program) pickParent() string {
	if p.oneIn(5) {
		return p.pickDir()
	}
	return p.dir
}

// pickName returns a path that may or may not exist.
func (p *program) pickName() string {
	return path.Join(p.pickParent(), pick(p.rand, pick(p.rand, plainNames, plainNames, p.names)...))
}

// pickExisting returns the path of an entry, or false if it has chosen an empty directory.
func (p *program) pickExisting() (string, bool) {
	dir := p.pickParent()
	names := slices.Sorted(maps.Keys(p.stat(dir).children))
	names = slices.DeleteFunc(names, func(name string) bool { return name == eventsFile })
	if len(names) == 0 {
		return dir, false
	}
	return path.Join(dir, pick(p.rand, names...)), true
}

// makeTemporaryName returns a name that this job has not used. An earlier job may have left it.
func (p *program) makeTemporaryName(dir string) string {
	p.lastHandle++
	return fmt.Sprint(dir, "/tmp", p.lastHandle)
}

func (p *program) drawSize() int { return 1 + p.rand.IntN(pick(p.rand, 100, 100, 9000, 3*chunkBytes)) }

func (p *program) drawData(size int) string {
	return getNoise()[p.rand.IntN(len(getNoise())-size):][:size]
}

// drawOpen returns a request that opens or creates a file, and whether that is possible.
func (p *program) drawOpen(name string, flags int) (request, bool) {
	p.lastHandle++
	mode := pick[uint32](p.rand, 0o644, 0o600, 0o755)
	r := request{Op: opOpen, Path: name, Handle: p.lastHandle, Rank: p.rank, Flags: flags | unix.O_CREAT, Mode: mode}
	return r, p.canCreate(name) || isRegular(p.stat(name).mode) && p.stat(name).isWritable()
}

// drawChange returns a request that changes the data of an open file, which has size bytes.
func (p *program) drawChange(opened request, size int) request {
	r := request{Op: opWrite, Handle: opened.Handle}
	switch {
	case opened.Flags&unix.O_APPEND != 0:
		r.Op = opAppend
		r.Data = p.drawData(p.drawSize())
	case size > 0 && p.oneIn(6):
		r.Op = opTruncate
		r.Size = max(0, size+pick(p.rand, -1, -1, 1)*p.drawSize())
	case size > 0 && p.oneIn(6):
		r.Op = opPunch
		r.Off = p.rand.IntN(size)
		r.Size = min(p.drawSize(), size-r.Off)
	default:
		r.Off = pick(p.rand, 0, size, p.rand.IntN(size+1), p.rand.IntN(size+1), size+p.drawSize())
		r.Data = p.drawData(p.drawSize())
	}
	return r
}

// listHandles returns the calls that opened this program's open files on its host.
func (p *program) listHandles() (list []*call) {
	for _, handle := range slices.Sorted(maps.Keys(p.handles)) {
		if p.handles[handle].host == p.host && p.handles[handle].Rank == p.rank {
			list = append(list, p.handles[handle])
		}
	}
	return list
}

func (p *program) drawWrite() []request {
	name, found := p.pickExisting()
	if !found || p.oneIn(2) {
		name = p.pickName()
	}
	flags := pick(p.rand, unix.O_RDWR, unix.O_WRONLY, unix.O_WRONLY|unix.O_TRUNC, unix.O_WRONLY|unix.O_APPEND)
	return p.drawWriteOf(name, flags)
}

// drawWriteOf opens and changes a file, and may leave it open.
func (p *program) drawWriteOf(name string, flags int) []request {
	open, ok := p.drawOpen(name, flags)
	if !ok {
		return nil
	}
	old := p.stat(name)
	size := old.data.size()
	if flags&unix.O_TRUNC != 0 {
		size = 0
	}

	step := []request{open, p.drawChange(open, size)}
	if old.mode != 0 && !old.isStamped && p.oneIn(2) { // hides the change from a comparison of mtimes
		step = append(step, request{Op: opSetMtime, Path: name, Mtime: old.mtime.begin})
	}
	if len(p.listHandles()) >= maxHandles || p.oneIn(2) {
		step = append(step, request{Op: opClose, Handle: open.Handle})
	}
	return step
}

// drawUse uses a file that was left open, and may have been renamed or removed since.
func (p *program) drawUse() []request {
	handles := p.listHandles()
	if len(handles) == 0 {
		return nil
	}
	opened := pick(p.rand, handles...)
	file := p.current[opened.file]
	if opened.isReadOnly() {
		read := p.drawRange(opened.Handle, file.data.size())
		return pick(p.rand, []request{read}, []request{read, {Op: opClose, Handle: opened.Handle}})
	}

	// A write would clear the setuid bit, which only read-only files get here.
	if !file.isWritable() || p.oneIn(5) {
		return []request{{Op: pick(p.rand, opClose, opClose, opSync), Handle: opened.Handle}}
	}
	return []request{p.drawChange(opened.request, file.data.size())}
}

// drawLog appends to a file that all hosts keep open, also while another does so.
func (p *program) drawLog() []request {
	const name = topDir + "/log"
	for _, opened := range p.listHandles() {
		if opened.file != p.current.lookup(name) || opened.Flags&unix.O_APPEND == 0 || !p.stat(name).isWritable() {
			continue
		}
		r := p.drawChange(opened.request, 0)
		for _, c := range p.claims {
			if c.record != "" {
				r.Data = c.record
			}
		}
		return []request{r}
	}

	if open, ok := p.drawOpen(name, unix.O_WRONLY|unix.O_APPEND); ok {
		return []request{open}
	}
	return nil
}

// drawTable updates a file of many chunks in place, which a drain must shadow and can patch.
func (p *program) drawTable() []request {
	const name = topDir + "/table"
	if p.stat(name).mode != 0 {
		return p.drawWriteOf(name, pick(p.rand, unix.O_RDWR, unix.O_WRONLY))
	}
	open, ok := p.drawOpen(name, unix.O_WRONLY)
	if !ok {
		return nil
	}

	size := tableBytes
	if p.isLarge {
		size = largeBytes
	}
	return []request{
		open,
		{Op: opWrite, Handle: open.Handle, Data: p.drawData(maxWriteBytes)},
		{Op: opWrite, Handle: open.Handle, Off: size, Data: p.drawData(100)},
		{Op: opClose, Handle: open.Handle},
	}
}

// drawReplace writes a file under a temporary name and renames it.
func (p *program) drawReplace() []request {
	name := p.pickName()
	temporary := p.makeTemporaryName(p.dir)
	if !p.canCreate(temporary) || !p.canSet(name) || isDir(p.stat(name).mode) {
		return nil
	}
	return append(p.drawWriteOf(temporary, unix.O_WRONLY), request{Op: opRename, Path: temporary, To: name})
}

func (p *program) drawMkdir() []request {
	name := p.pickName()
	if !p.canCreate(name) {
		return nil
	}
	if p.oneIn(2) {
		p.messages[p.host] = name
	}
	return []request{{Op: opMkdir, Path: name, Mode: pick[uint32](p.rand, 0o755, 0o700)}}
}

func (p *program) drawSymlink() []request {
	name := p.pickName()
	if !p.canCreate(name) {
		return nil
	}
	target := pick(p.rand, "a", "b", "./c//d/", "..", "../"+sideDir, "/no/such/file", pick(p.rand, p.names...))
	return []request{{Op: opSymlink, Path: name, Data: target}}
}

func (p *program) drawLink() []request {
	from, _ := p.pickExisting()
	to := p.pickName()
	if !isRegular(p.stat(from).mode) || !p.canCreate(to) {
		return nil
	}
	return []request{{Op: opLink, Path: from, To: to}}
}

// canSwap reports whether each of two names could take the place of the other, with an effect.
func (p *program) canSwap(a, b string) bool {
	return p.canSet(a) && p.canSet(b) && !isWithin(a, b) && !isWithin(b, a) &&
		p.current.lookup(a) != p.current.lookup(b)
}

// drawRename first removes what rename(2) cannot replace, so files become directories and the reverse.
func (p *program) drawRename() (step []request) {
	from, found := p.pickExisting()
	to := p.pickName()
	if !found || !p.canSwap(from, to) {
		return nil
	}
	old := p.stat(to)
	if old.mode != 0 && (isDir(old.mode) != isDir(p.stat(from).mode) || len(old.children) > 0) {
		step = p.listRemovals(to)
	}
	return append(step, request{Op: opRename, Path: from, To: to})
}

// drawCycle rotates two or three names.
func (p *program) drawCycle() (step []request) {
	var names []string
	for range 3 {
		name, found := p.pickExisting()
		if found && !slices.ContainsFunc(names, func(other string) bool { return !p.canSwap(name, other) }) {
			names = append(names, name)
		}
	}
	if len(names) < 2 {
		return nil
	}
	temporary := p.makeTemporaryName(path.Dir(names[0]))
	if !p.canCreate(temporary) || p.oneIn(3) {
		return []request{{Op: opExchange, Path: names[0], To: names[1]}}
	}

	free := temporary
	for _, name := range append(names, temporary) {
		step = append(step, request{Op: opRename, Path: name, To: free})
		free = name
	}
	return step
}

// drawNewTop replaces the drained directory with one from outside or inside it.
func (p *program) drawNewTop() []request {
	next := p.pickDir()
	old := p.makeTemporaryName(sideDir)
	if path.Dir(next) == "." || !p.canSet(next) || !p.canSet(topDir) || !p.canCreate(old) || !p.oneIn(3) {
		return nil
	}
	if rest, isInside := strings.CutPrefix(next, topDir); isInside {
		next = old + rest
	} else if p.oneIn(2) {
		return []request{{Op: opExchange, Path: topDir, To: next}}
	}
	return []request{{Op: opRename, Path: topDir, To: old}, {Op: opRename, Path: next, To: topDir}}
}

func (p *program) drawChmod() []request {
	name, _ := p.pickExisting()
	if !p.stat(p.dir).isWritable() || p.oneIn(5) {
		name = p.dir
	}

	old := p.stat(name).mode
	mode := pick[uint32](p.rand, 0o644, 0o666, 0o600, 0o751, 0o444, 0o6555, 0)
	if isDir(old) {
		mode = pick[uint32](p.rand, 0o755, 0o700, 0o2775, 0o1777, 0o555)
	}
	if old == 0 || isSymlink(old) || old&^unix.S_IFMT == mode {
		return nil
	}
	return []request{{Op: opChmod, Path: name, Mode: mode}}
}

func (p *program) drawSetMtime() []request {
	name, _ := p.pickExisting()
	if p.oneIn(5) {
		name = p.dir
	}
	const year2001, year2033 = 1e18, 2e18
	return []request{{Op: opSetMtime, Path: name, Mtime: pick(p.rand, 0, year2001, p.rand.Int64N(year2033))}}
}

func (p *program) drawRemove() []request {
	name, found := p.pickExisting()
	if !found || !p.stat(path.Dir(name)).isWritable() {
		return nil
	}
	return p.listRemovals(name)
}

// listRemovals returns the calls that remove a name and all below it.
func (p *program) listRemovals(name string) (step []request) {
	n := p.stat(name)
	if !isDir(n.mode) {
		return []request{{Op: opUnlink, Path: name}}
	}
	if !n.isWritable() {
		step = append(step, request{Op: opChmod, Path: name, Mode: 0o700})
	}
	for _, child := range slices.Sorted(maps.Keys(n.children)) {
		step = append(step, p.listRemovals(path.Join(name, child))...)
	}
	return append(step, request{Op: opRmdir, Path: name})
}
