package main

import (
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"time"

	"github.com/pelletier/go-toml/v2"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// system is a file system under test. Its scripts have $MNT set to the mount point and $REPLICAS to the replication
// factor.
type system struct {
	name     string
	replicas int
	needs    string // programs
	bin      string // if set, a directory that precedes PATH

	// On a machine, scripts run as root, and $DATA is the directory for the system's state.
	start func(*machine) error // starts the servers, if there are any
	mount string               // serves $MNT in the foreground; empty for a bind mount of $DATA
	setup string               // runs once, after the first mount

	// On a site, they run as an ordinary user, $SCRATCH is the host's disk, and $RANK its number from 0.
	launch []string      // stages, each of which runs on all hosts at once; they must create $A
	check  string        // verifies a peer's configuration at the end
	delay  time.Duration // between hosts, one way

	onlyReal bool // it runs only the real rows
}

func (s system) searchPath() string { return strings.TrimPrefix(s.bin+":"+os.Getenv("PATH"), ":") }

const (
	benchfsNeeds = "benchfs benchfsd"
	benchfsMount = `benchfs mount "$MNT" --foreground`
	mfsNeeds     = "mfsmaster mfschunkserver mfsmount mfssetgoal mfsfileinfo"
	mfsMount     = `mfsmount "$MNT" -f -H ` + hostIP
	// Until all chunk servers have registered, MooseFS silently writes fewer replicas.
	mfsSetup = `mfssetgoal "$REPLICAS" "$MNT"
		until rm -f "$MNT/probe"; echo >"$MNT/probe"
			test "$(mfsfileinfo "$MNT/probe" | grep -c 'copy [0-9]')" = "$REPLICAS"; do sleep 0.1; done`
	juicefsMeta = "redis://127.0.0.1/1"
)

var machineSystems = []system{
	{name: "local"},
	{name: "loopback", needs: "go-fuse-loopback", mount: `go-fuse-loopback -q -allow-other "$MNT" "$DATA"`},
	{name: "benchfs-1", replicas: 1, needs: benchfsNeeds, start: startBenchFS, mount: benchfsMount},
	{name: "moosefs-1", replicas: 1, needs: mfsNeeds, start: startMooseFS, mount: mfsMount, setup: mfsSetup},
	{
		name: "juicefs-1", replicas: 1, needs: "juicefs redis-server", start: startJuiceFS,
		// The object store is on the local disk already, so a disk cache would only duplicate it.
		mount: `juicefs mount --foreground --no-usage-report --cache-size 0 ` + juicefsMeta + ` "$MNT"`,
	},
	{name: "benchfs-3", replicas: 3, needs: benchfsNeeds, start: startBenchFS, mount: benchfsMount},
	{name: "moosefs-3", replicas: 3, needs: mfsNeeds, start: startMooseFS, mount: mfsMount, setup: mfsSetup},
}

// listBaselines returns the BenchFS systems with the programs in bin, or none if bin is empty.
func listBaselines(systems []system, bin string) (baselines []system) {
	for _, s := range systems {
		if bin != "" && isBenchFS(s.name) && s.delay == 0 && !s.onlyReal {
			s.name = fmt.Sprint("benchfs-old-", s.replicas)
			s.bin = bin
			baselines = append(baselines, s)
		}
	}
	return baselines
}

// omitDefaults removes the keys that have their default values from a configuration file. Each build then
// uses its own defaults, and an older one meets no key that it does not know.
func omitDefaults(file string) error {
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	var sections, defaults map[string]map[string]any
	if err := toml.Unmarshal(text, &sections); err != nil {
		return err
	}
	if err := toml.Unmarshal([]byte(config.Default().TOML()), &defaults); err != nil {
		return err
	}
	for name, section := range sections {
		maps.DeleteFunc(section, func(key string, v any) bool { return reflect.DeepEqual(v, defaults[name][key]) })
	}
	text, err = toml.Marshal(sections)
	if err != nil {
		return err
	}
	return os.WriteFile(file, text, 0)
}

// startBenchFS starts one node per replica. Unlike 'benchfs up', it keeps them in this session,
// because the scheduler divides CPU time between sessions before it divides it between processes.
func startBenchFS(m *machine) error {
	template := config.Default()
	template.Storage.Replicas = m.system.replicas
	if err := localcluster.MakePrivate(m.data, template); err != nil { // as 'benchfs up' does
		return err
	}
	c, err := localcluster.Create(m.data, m.system.replicas, 50051, *template)
	if err != nil {
		return err
	}
	for _, n := range c.Nodes {
		if err := omitDefaults(n.ConfigFile()); err != nil {
			return err
		}
		if err := m.startServer(`benchfsd "$DATA/`+n.ID()+`.toml"`, n.Config.Network.BindAddr); err != nil {
			return err
		}
		m.metricsAddrs = append(m.metricsAddrs, n.Config.Metrics.HTTPAddr)
	}
	_, err = m.root.run(`benchfs up --dir "$DATA"`) // only waits until the nodes are ready
	return err
}

// startMooseFS starts a master and one chunk server per replica.
func startMooseFS(m *machine) error {
	const common = "WORKING_USER = root\nWORKING_GROUP = root"
	if err := m.createPeerDir("chunks"); err != nil {
		return err
	}
	if _, err := m.root.run(`cd "$DATA"
		mkdir master
		printf 'MFSM NEW' >master/metadata.mfs
		echo '* / rw,alldirs,admin,maproot=0:0' >exports.cfg
		echo "` + common + `
DATA_PATH = $DATA/master
EXPORTS_FILENAME = $DATA/exports.cfg" >master.cfg`); err != nil {
		return err
	}
	if err := m.startServer(`mfsmaster -f -c "$DATA/master.cfg"`, hostIP+":9421"); err != nil {
		return err
	}
	for i := range m.system.replicas {
		port := fmt.Sprint(9422 + i)
		if _, err := m.root.with("PORT=" + port).run(`cd "$DATA"
			mkdir "$PORT" "chunks/$PORT"
			echo "$DATA/chunks/$PORT" >"$PORT/hdd.cfg"
			echo "` + common + `
DATA_PATH = $DATA/$PORT
HDD_CONF_FILENAME = $DATA/$PORT/hdd.cfg
MASTER_HOST = ` + hostIP + `
CSSERV_LISTEN_PORT = $PORT" >"$PORT.cfg"`); err != nil {
			return err
		}
		if err := m.startServer(`mfschunkserver -f -c "$DATA/`+port+`.cfg"`, hostIP+":"+port); err != nil {
			return err
		}
	}
	return nil
}

// startJuiceFS starts Redis for the metadata, and formats a volume with a directory as object
// store.
func startJuiceFS(m *machine) error {
	if err := m.createPeerDir("objects"); err != nil {
		return err
	}
	appendfsync := "everysec"
	if m.workload.syncPeers {
		appendfsync = "always"
	}
	redis := `redis-server --dir "$DATA" --save "" --appendonly yes --appendfsync ` + appendfsync
	if err := m.startServer(redis, "127.0.0.1:6379"); err != nil {
		return err
	}
	_, err := m.root.run(`juicefs format --storage file --bucket "$DATA/objects/" ` + juicefsMeta + ` bench`)
	return err
}

// createPeerDir creates a peer's directory for file data. If the workload requires it, all writes
// below it are synchronous, as after 'chattr +S'. The peers have no such option: MooseFS's
// HDD_FSYNC_BEFORE_CLOSE syncs in the background, after the client's fsync has returned.
func (m *machine) createPeerDir(name string) error {
	const syncFlag = 0x8 // FS_SYNC_FL
	dir := filepath.Join(m.data, name)
	if err := os.Mkdir(dir, 0o755); err != nil || !m.workload.syncPeers {
		return err
	}
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer f.Close()
	flags, err := unix.IoctlGetUint32(int(f.Fd()), unix.FS_IOC_GETFLAGS)
	if err != nil {
		return fmt.Errorf("get flags of %s: %w", dir, err)
	}
	return unix.IoctlSetPointerInt(int(f.Fd()), unix.FS_IOC_SETFLAGS, int(flags|syncFlag))
}

// startServer starts a daemon and waits until it listens on addr.
func (m *machine) startServer(command, addr string) error {
	d, err := m.root.start(command, m.logFile)
	if err != nil {
		return err
	}
	m.servers = append(m.servers, d)
	return poll(func() error {
		c, err := net.Dial("tcp", addr)
		if err != nil {
			return err
		}
		return c.Close()
	})
}
