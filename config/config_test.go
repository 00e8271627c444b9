package config_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/config"
)

func load(t *testing.T, text string, env ...string) (*config.Config, error) {
	t.Helper()
	t.Chdir(t.TempDir())
	if err := os.WriteFile("c.toml", []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return config.Load("c.toml", env)
}

func TestLoadReportsAllErrors(t *testing.T) {
	tests := []struct {
		name, text string
		env        []string
		want       string
	}{
		{
			"out of range", "[storage]\nchunk_size = 0\nreplicas = 4", nil,
			"c.toml:2: storage.chunk_size: 0 is not between 1 and 134217728\n" +
				"c.toml:3: storage.replicas: 4 is not between 1 and 3",
		},
		{
			"chunk too large", "[storage]\nchunk_size = 134217729", nil,
			"c.toml:2: storage.chunk_size: 134217729 is not between 1 and 134217728",
		},
		{
			"wrong types",
			"[storage]\nchunk_size = '4M'\nuse_iouring = 1\n[network]\npeers = 'a:1'\ntimeout_secs = 1.5\n[node]\n" +
				"log_level = 3\n[metrics]\nretention = 15", nil,
			"c.toml:2: storage.chunk_size: 4M is not an integer\n" +
				"c.toml:3: storage.use_iouring: 1 is not true or false\n" +
				"c.toml:5: network.peers: a:1 is not a list, such as [\"10.0.0.2:50051\"]\n" +
				"c.toml:6: network.timeout_secs: 1.5 is not an integer\n" +
				"c.toml:8: node.log_level: 3 is not a string in quotes\n" +
				"c.toml:10: metrics.retention: 15 is not a duration in quotes, such as \"15d\"",
		},
		{
			"unknown keys",
			"[storage]\nchunk_sise = 1\ncolour = 'red'\nlog_level = 'info'\n[nodes]\nnode_id = 'a'\n[nowhere]\n" +
				"[node.x]\ny = 1", nil,
			"c.toml:2: storage.chunk_sise: unknown key; did you mean chunk_size?\n" +
				"c.toml:3: storage.colour: unknown key\n" +
				"c.toml:4: storage.log_level: belongs in section [node]\n" +
				"c.toml:5: nodes: unknown section; did you mean node?\n" +
				"c.toml:7: nowhere: unknown section\n" +
				"c.toml:8: node.x: unknown key",
		},
		{
			"no sections", "chunk_size = 1\nnode = 2\nx.y = 3", nil,
			"c.toml:1: chunk_size: belongs in section [storage]\nc.toml:2: node: is a section, written [node]\n" +
				"c.toml:3: x.y: unknown key",
		},
		{
			"syntax errors and an invalid value",
			"[node]\nlog_level = loud\nnode_id = 'a\n[storage]\nchunk_size = 0\nchunk_size = 1", nil,
			"c.toml:2: unexpected character U+006C 'l' at start of value\n" +
				"c.toml:3: literal strings cannot have new lines\nc.toml:5: storage.chunk_size: 0 is not between 1 " +
				"and 134217728\nc.toml:6: key chunk_size is already defined",
		},
		{
			"unterminated list", "[network]\npeers = [\n[storage]\nchunk_size = 1", nil,
			"c.toml:3: unexpected character U+0073 's' at start of value",
		},
		{
			"broken headers",
			"[storage\nreplicas = 9\n[node]\n[storage]\nweight = 0\n[node]\nnode_id = 1\n[cache]]\n" +
				"chunk_cache_mb = -1\n[]\nx = 1\n[nodes\nx = 2", nil,
			"c.toml:1: expected ']' to close table name\n" +
				"c.toml:2: storage.replicas: 9 is not between 1 and 3\n" +
				"c.toml:5: storage.weight: 0 is not between 1 and 10000\n" +
				"c.toml:6: table node already exists\n" +
				"c.toml:7: node.node_id: 1 is not a string in quotes\n" +
				"c.toml:8: expected newline but got U+005D ']'\n" +
				"c.toml:9: cache.chunk_cache_mb: -1 is not between 0 and 2147483648\n" +
				"c.toml:10: invalid character at start of key: U+005D ']'\n" +
				"c.toml:12: expected ']' to close table name\n" +
				"c.toml:12: nodes: unknown section; did you mean node?",
		},
		{"array of tables", "[[node]]\nnode_id = 'a'", nil, "c.toml:1: node: is a section, written [node]"},
		{"not text", "\x00\x01", nil, "c.toml:1: invalid character at start of key: U+0000"},
		{
			"addresses",
			"[network]\nbind_addr = 'here'\nadvertise_addr = '0.0.0.0:1'\npeers = ['a:0', 'b:70000', 'c:x', ':5']\n" +
				"[metrics]\nhttp_addr = 'a b:1'", nil,
			"c.toml:2: network.bind_addr: \"here\" is not HOST:PORT\n" +
				"c.toml:3: network.advertise_addr: \"0.0.0.0:1\" must name a specific host\n" +
				"c.toml:4: network.peers: \"a:0\" has no port between 1 and 65535\n" +
				"c.toml:4: network.peers: \"b:70000\" has no port between 1 and 65535\n" +
				"c.toml:4: network.peers: \"c:x\" has no port between 1 and 65535\n" +
				"c.toml:4: network.peers: \":5\" must name a specific host\n" +
				"c.toml:6: metrics.http_addr: \"a b:1\" has an invalid host name",
		},
		{
			"incomplete TLS settings", "[network]\nbind_addr = '10.0.0.1:50051'\ntls_cert = 'x'", nil,
			"c.toml:3: network.tls_cert: certificate, key and CA certificate must be set together",
		},
		{
			"unauthenticated public address",
			"[network]\nbind_addr = '10.0.0.1:50051'\npeers = ['10.0.0.2:50051']", nil,
			"c.toml:2: network.bind_addr: 10.0.0.1:50051 would allow unauthenticated remote access: set " +
				"network.tls_cert, tls_key and tls_ca ('benchfs tls init' creates the files) or secret_file, or set " +
				"insecure = true",
		},
		{
			"transport", "[network]\ntransport = 'udp'", nil,
			"c.toml:2: network.transport: \"udp\" is not one of tcp, ucx",
		},
		{
			"port conflict", "[network]\ninsecure = true\n[metrics]\nhttp_addr = '0.0.0.0:50051'", nil,
			"c.toml:4: metrics.http_addr: 0.0.0.0:50051 conflicts with network.bind_addr 127.0.0.1:50051",
		},
		{
			"same destination", "[metrics]\nforward = ['http://u:a@h/w', 'http://v:a@h/w', 'http://u:b@h/w']", nil,
			"c.toml:2: metrics.forward: \"http://u:xxxxx@h/w\" is listed twice; " +
				"URLs must differ in more than their passwords",
		},
		{
			"durations", "[metrics]\nretention = '15 days'\npush_interval = '-1s'", nil,
			"c.toml:2: metrics.retention: \"15 days\" is not a duration such as 10s, 12h, 15d or 2w\n" +
				"c.toml:3: metrics.push_interval: -1s is neither 0s (never) nor between 10ms and 1h",
		},
		{
			"limits", `[cluster]
limit = ["alice bytes=1T", "user bytes=1T", "user alice", "user a files=1", "directory /a bytes=1",
  "directory /a/b requests/s=1", "user a bytes=1X", "user a files=0"]`, nil,
			`c.toml:2: cluster.limit: "alice bytes=1T" does not begin with one of user, job, client, directory` + "\n" +
				`c.toml:2: cluster.limit: "user bytes=1T" is missing the name of the user` + "\n" +
				`c.toml:2: cluster.limit: "user alice" sets no limit: add bytes=, bytes/s= or requests/s=` + "\n" +
				`c.toml:2: cluster.limit: "user a files=1": use 'benchfs quota set' to limit the files and bytes of ` +
				`a user or directory` + "\n" +
				`c.toml:2: cluster.limit: "directory /a bytes=1": use 'benchfs quota set' to limit the files and ` +
				`bytes of a user or directory` + "\n" +
				`c.toml:2: cluster.limit: "directory /a/b requests/s=1": only a top-level directory, such as ` +
				`/scratch, can have a limit` + "\n" +
				`c.toml:2: cluster.limit: "user a bytes=1X": bytes=1X is not a positive amount such as 1000000, ` +
				`500M or 2T` + "\n" +
				`c.toml:2: cluster.limit: "user a files=0": files=0 is not a positive amount such as ` +
				`1000000, 500M or 2T`,
		},
		{
			"names", "[node]\nnode_id = 'a/b'\ndata_dir = ''\nlog_level = 'loud'", nil,
			"c.toml:2: node.node_id: \"a/b\" is not a name of at most 64 letters, digits, dots, dashes and " +
				"underscores\n" +
				"c.toml:3: node.data_dir: \"\" is not a valid directory path\n" +
				"c.toml:4: node.log_level: \"loud\" is not one of trace, debug, info, warn, error",
		},
		{
			"environment", "[node]\nnode_id = 'a'",
			[]string{
				"BENCHFS_STORAGE_CHUNK_SIZE=big", "BENCHFS_NODE_ID=x", "BENCHFS_CACHE_CHUNK_CACHE_MB=-1",
				"BENCHFS_NETWROK_PEERS=a:1", "BENCHFS_STORAGEREPLICAS=2",
			},
			"BENCHFS_STORAGE_CHUNK_SIZE: storage.chunk_size: \"big\" is not an integer\n" +
				"BENCHFS_NODE_ID: node.id: unknown key; did you mean node_id?\n" +
				"BENCHFS_NETWROK_PEERS: unknown variable; did you mean BENCHFS_NETWORK_PEERS?\n" +
				"BENCHFS_STORAGEREPLICAS: unknown variable; did you mean BENCHFS_STORAGE_REPLICAS?\n" +
				"BENCHFS_CACHE_CHUNK_CACHE_MB: cache.chunk_cache_mb: -1 is not between 0 and 2147483648",
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			c, err := load(t, tt.text, tt.env...)
			if c != nil || err == nil || err.Error() != tt.want {
				t.Errorf("Load = %v, error\n%v\nwant\n%s", c, err, tt.want)
			}
		})
	}
}

func TestPrecedence(t *testing.T) {
	c, err := load(t, "storage = {chunk_size = 5, replicas = 2}\nnode.node_id = 'f'\n", "BENCHFS_STORAGE_CHUNK_SIZE=7",
		"BENCHFS_NETWORK_PEERS=a:1, b:2",
		"BENCHFS_STORAGE_USE_IOURING=false", "BENCHFS_METRICS_RETENTION=2w", "BENCHFS_SERVER=x", "BENCHFS_FAILPOINTS=",
		"BENCHFS_TEST_FULL=1", "BENCHFS_VERSION=2", "BENCHFS_IMAGE=x", "BENCHFS_TLS_KEY=x",
		"BENCHFS_NODE_RANK=1", "BENCHFS_NODE_COUNT=2",
		"BENCHFS_PORT=tcp://10.0.0.1:1", "BENCHFS_NODE_SERVICE_HOST=10.0.0.1", "BENCHFS_NODE_PORT=tcp://10.0.0.1:1")
	if err != nil {
		t.Fatal(err)
	}
	if c.Storage.ChunkSize != 7 || c.Storage.Replicas != 2 || c.Cache.ChunkCacheMB != 32 || c.Storage.UseIOUring ||
		c.Node.NodeID != "f" ||
		!slices.Equal(c.Network.Peers, []string{"a:1", "b:2"}) ||
		time.Duration(c.Metrics.Retention) != 14*24*time.Hour {
		t.Errorf("Load = %s", c.TOML())
	}
}

// A Service may be named like any section or key.
func TestServiceVariablesAreIgnored(t *testing.T) {
	for _, name := range []string{"", "_NODE", "_METRICS_STORE", "_STORAGE_REPLICAS", "_NODE_0", "_CACHE_A_B_2"} {
		var env []string
		for _, rest := range []string{
			"SERVICE_HOST=10.0.0.1", "SERVICE_PORT=80", "SERVICE_PORT_HTTP_2=80", "PORT=tcp://10.0.0.1:80",
			"PORT_80_TCP=tcp://10.0.0.1:80", "PORT_80_TCP_PROTO=tcp", "PORT_53_UDP_PORT=53", "PORT_9_SCTP_ADDR=::1",
		} {
			env = append(env, "BENCHFS"+name+"_"+rest)
		}
		if _, err := config.Load(os.DevNull, env); err != nil {
			t.Error(err)
		}
	}
	if _, err := config.Load(os.DevNull, []string{"BENCHFS_METRICS_HTTP_PORT=80"}); err == nil {
		t.Error("an unknown setting is accepted")
	}
}

func TestDefaultFile(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("STATE_DIRECTORY", "/var/lib/benchfs")
	c, err := config.Load("", nil)
	if err != nil || c.TOML() != config.Default().TOML() || c.Node.DataDir != "/var/lib/benchfs" {
		t.Errorf("without a file: %v, %v", c, err)
	}
	for _, path := range []string{"benchfs.toml", "."} {
		if _, err := config.Load(path, nil); err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("Load(%s) = %v", path, err)
		}
	}
	if err := os.WriteFile("benchfs.toml", []byte("[node]\nnode_id = 'here'\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if c, err := config.Load("", nil); err != nil || c.Node.NodeID != "here" {
		t.Errorf("with ./benchfs.toml: %v, %v", c, err)
	}
}

func TestTOMLRoundTrip(t *testing.T) {
	c := config.Default()
	c.Node.DataDir = "a \"b\"\\\n\t\x7fü<&>'"
	c.Node.NodeID = "n"
	c.Network.Peers = []string{"a:1", "[::1]:2"}
	c.Metrics.Retention = config.Duration(90 * time.Minute)
	back, err := load(t, c.TOML())
	if err != nil {
		t.Fatal(err)
	}
	if back.TOML() != c.TOML() || back.Node.DataDir != c.Node.DataDir || back.Metrics.Retention != c.Metrics.Retention {
		t.Errorf("got\n%s\nwant\n%s", back.TOML(), c.TOML())
	}
}

func TestDiff(t *testing.T) {
	a, b := config.Default(), config.Default()
	if live, restart := config.Diff(a, b); live != nil || restart != nil {
		t.Errorf("Diff of equals = %v, %v", live, restart)
	}
	b.Node.LogLevel, b.Cache.CacheTTLSecs, b.Storage.Weight, b.Network.Peers = "debug", 5, 1, []string{"a:1"}
	live, restart := config.Diff(a, b)
	if strings.Join(live, " ") != "node.log_level cache.cache_ttl_secs" ||
		strings.Join(restart, " ") != "storage.weight network.peers" {
		t.Errorf("Diff = %v, %v", live, restart)
	}
}

// The example must list every key with its default. Host-specific keys are commented out, so that
// the file is valid anywhere.
func TestExample(t *testing.T) {
	path, err := filepath.Abs("../benchfs.toml.example")
	if err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	t.Setenv("STATE_DIRECTORY", "/var/lib/benchfs")
	c, err := config.Load(path, nil)
	if err != nil {
		t.Fatal(err)
	}
	want := config.Default()
	if c.TOML() != want.TOML() {
		t.Errorf("example:\n%s\ndefaults:\n%s", c.TOML(), want.TOML())
	}
	for line := range strings.Lines(want.TOML()) {
		name, _, _ := strings.Cut(line, " ")
		name = name[strings.LastIndexByte(name, '.')+1:] // the key may be in a subtable
		if !strings.Contains(strings.ReplaceAll("\n"+string(text), "\n# ", "\n"), "\n"+name) {
			t.Errorf("the example does not mention %s", name)
		}
	}
}

func FuzzLoad(f *testing.F) {
	f.Add("[node]\nnode_id = 'a'\nx = \n", "BENCHFS_NODE_NODE_ID=b")
	f.Add("[network]\npeers = [\n'a:1',\n", "BENCHFS_METRICS_RETENTION=1w1d1h")
	f.Add(config.Default().TOML(), "")
	path := filepath.Join(f.TempDir(), "c.toml")
	f.Fuzz(func(t *testing.T, text, env string) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		c, err := config.Load(path, []string{env})
		if err != nil {
			return
		}
		if err := os.WriteFile(path, []byte(c.TOML()), 0o600); err != nil {
			t.Fatal(err)
		}
		if back, err := config.Load(path, nil); err != nil || back.TOML() != c.TOML() {
			t.Errorf("TOML output does not round-trip: %v\n%s", err, c.TOML())
		}
	})
}

func TestParseLimit(t *testing.T) {
	for text, want := range map[string]config.Limit{
		"job nightly bytes=2T":                   {Filter: "job", Name: "nightly", Bytes: 2 << 40},
		" job  night run  requests/s=5 ":         {Filter: "job", Name: "night run", RequestRate: 5},
		"directory /a b bytes/s=1K requests/s=1": {Filter: "directory", Name: "/a b", ByteRate: 1024, RequestRate: 1},
		"client * bytes/s=3":                     {Filter: "client", Name: "*", ByteRate: 3},
	} {
		if got, err := config.ParseLimit(text); got != want || err != nil {
			t.Errorf("ParseLimit(%q) = %+v, %v, want %+v", text, got, err, want)
		}
	}
}
