package rendezvous

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// These variables give the secret with which instances admit each other, or the file that holds it.
const JobSecretEnv, jobSecretFileEnv = "BENCHFS_JOB_SECRET", "BENCHFS_JOB_SECRET_FILE"

const (
	// minJobSecretBytes is what package auth demands of a cluster's secret.
	minJobSecretBytes = 16

	// maxRendezvousFileBytes is arbitrary, and allows for thousands of addresses.
	maxRendezvousFileBytes = 1 << 20
)

var errWrongSecret = errors.New(
	"it has another secret; give all instances the same one, and each job its own rendezvous",
)

// rendezvous is how the instances of a job find and authenticate rank 0. Its secret protects only their first contact,
// at which they get a new one for the cluster.
type rendezvous struct {
	addr   string // of rank 0, or else
	file   string // holds its rendezvous file
	secret string // the user's; if it is empty, the rendezvous file has one

	tried    []string // the addresses that knock has last read
	attempts int      // at those
}

// rendezvousFile is what rank 0 leaves in a shared directory. One from a killed job does no harm: no process has its
// secret or answers at its addresses, so the instances keep reading until it is replaced.
type rendezvousFile struct {
	Addrs  []string
	Secret string
}

func newRendezvous(rank *Rank) (*rendezvous, error) {
	secret, err := readJobSecret()
	switch {
	case err != nil:
		return nil, err
	case rank.meetsInDirectory():
		return &rendezvous{file: rank.LocateFile(), secret: secret}, nil
	case secret == "":
		return nil, fmt.Errorf("the %d instances of 'benchfs run' need a secret to admit each other. Give all of them "+
			"the same %s=$(openssl rand -hex 16), or %s with the path of a file that holds it. If you can pass "+
			"neither, give --rendezvous a directory that they share", rank.Count, JobSecretEnv, jobSecretFileEnv)
	}
	return &rendezvous{addr: rank.rendezvous, secret: secret}, nil
}

// LocateFile returns the rendezvous file's path, if the instances meet in a directory.
func (r *Rank) LocateFile() string {
	// The ID lets the jobs of an array share the directory.
	return filepath.Join(r.rendezvous, fmt.Sprintf("benchfs-rendezvous-%d-%x", os.Geteuid(), r.hashLaunch()))
}

// readJobSecret returns "" if the user has given none.
func readJobSecret() (string, error) {
	secret := os.Getenv(JobSecretEnv)
	file := os.Getenv(jobSecretFileEnv)
	switch {
	case secret == "" && file == "":
		return "", nil
	case secret != "" && file != "":
		return "", fmt.Errorf("set either %s or %s, not both", JobSecretEnv, jobSecretFileEnv)
	case file != "":
		text, err := readSecretFile(file)
		if err != nil {
			return "", fmt.Errorf("%s: %w", jobSecretFileEnv, err)
		}
		secret = string(text)
	}

	// Any client of the port gets a certificate against which it can test guesses.
	secret = strings.TrimSpace(secret)
	if len(secret) < minJobSecretBytes {
		return "", fmt.Errorf("the job's secret has %d bytes, but needs at least %d random ones, as from "+
			"'openssl rand -hex 16'", len(secret), minJobSecretBytes)
	}

	// In a manifest or a file of variables, our own advice would become a secret that everyone knows.
	if unexpanded.MatchString(secret) {
		return "", errors.New("the job's secret is a command or a variable that no shell has expanded; " +
			"give the output of 'openssl rand -hex 16'")
	}
	return secret, nil
}

// unexpanded matches $(COMMAND), ${NAME} and $NAME, also in quotes.
var unexpanded = regexp.MustCompile(`^["']?\$(\(.*\)|\{.*\}|[A-Z_]+)["']?$`)

// readSecretFile refuses a file that a user has left readable by all, as the usual umask does. With the secret, they
// can pose as rank 0, and run programs as this user. Root's files are exempt: Kubernetes provides secrets like that.
func readSecretFile(name string) ([]byte, error) {
	info, err := os.Stat(name)
	if err != nil {
		return nil, err
	}
	owner := int(info.Sys().(*syscall.Stat_t).Uid)
	if owner != 0 && owner == os.Geteuid() && info.Mode()&syscall.S_IROTH != 0 {
		return nil, fmt.Errorf("all users can read %s; run 'chmod 600' on it, and write a new secret to it", name)
	}
	return os.ReadFile(name)
}

// listen opens rank 0's port. In a directory, it also leaves the rendezvous file that it returns. device names the
// job's network interface, or is empty.
func (r *rendezvous) listen(device string) (net.Listener, rendezvousFile, error) {
	// The host is ignored. Here it may resolve late, to loopback, or to the address of a Kubernetes service.
	_, port, _ := net.SplitHostPort(r.addr)
	config := net.ListenConfig{KeepAliveConfig: control.KeepAlive}
	l, err := config.Listen(context.Background(), "tcp", ":"+port)
	if errors.Is(err, syscall.EADDRINUSE) {
		err = fmt.Errorf("%w; rank 0 was started twice, or --rendezvous needs another port", err)
	}
	if err != nil || r.file == "" {
		return l, rendezvousFile{}, err
	}

	contents, err := r.writeFile(device, l.Addr().(*net.TCPAddr).Port)
	if err != nil {
		return nil, contents, errors.Join(fmt.Errorf("--rendezvous: %w", err), l.Close())
	}
	return l, contents, nil
}

func (r *rendezvous) writeFile(device string, port int) (contents rendezvousFile, _ error) {
	hosts, err := listOwnIPs(device)
	if err != nil {
		return contents, err
	}
	for _, host := range hosts {
		contents.Addrs = append(contents.Addrs, localcluster.JoinPort(host, port))
	}
	if r.secret == "" {
		contents.Secret = rand.Text()
	}

	// The rename keeps readers from seeing a part, and replaces whatever another user has put there without
	// following it.
	dir := filepath.Dir(r.file)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return contents, err
	}
	f, err := os.CreateTemp(dir, ".benchfs-rendezvous")
	if err != nil {
		return contents, err
	}
	defer os.Remove(f.Name())
	if err := errors.Join(r.checkPrivate(f), json.NewEncoder(f).Encode(contents), f.Close()); err != nil {
		return contents, err
	}
	return contents, os.Rename(f.Name(), r.file)
}

// listOwnIPs returns the addresses at which other nodes may reach this one, in the order of the interfaces.
func listOwnIPs(device string) (ips []string, _ error) {
	if device != "" {
		ip, err := control.FindInterfaceIP(device)
		return []string{ip}, err
	}
	addrs, err := net.InterfaceAddrs()
	for _, a := range addrs {
		if n, ok := a.(*net.IPNet); ok && n.IP.IsGlobalUnicast() {
			ips = append(ips, n.IP.String())
		}
	}
	if ips == nil {
		ips = []string{"127.0.0.1"}
	}
	return ips, err
}

// checkPrivate refuses to trust a secret in f that another user may have chosen or read. An instance would let that
// user start an agent, with any environment.
func (r *rendezvous) checkPrivate(f *os.File) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}
	isPrivate := int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid() && info.Mode()&0o077 == 0
	if !info.Mode().IsRegular() || r.secret == "" && !isPrivate {
		return fmt.Errorf("%s is not a private file of yours; choose another directory, or set %s",
			r.file, JobSecretEnv)
	}
	return nil
}

// withdraw removes contents, unless a later job has replaced it.
func (r *rendezvous) withdraw(contents rendezvousFile) {
	if found, err := r.read(); err == nil && r.file != "" && slices.Equal(found.Addrs, contents.Addrs) {
		_ = os.Remove(r.file) // it is harmless
	}
}

// read returns a rendezvous file with at least one address.
func (r *rendezvous) read() (contents rendezvousFile, _ error) {
	if r.file == "" {
		return rendezvousFile{Addrs: []string{r.addr}}, nil
	}

	// An NFS client caches for up to a minute that a name is missing, until it sees that the parent has changed.
	// Opening a directory makes it check. Rank 0 may have yet to create this one too.
	dir := filepath.Dir(r.file)
	for _, name := range []string{filepath.Dir(dir), dir} {
		if d, err := os.OpenFile(name, syscall.O_DIRECTORY, 0); err == nil {
			_ = d.Close()
		}
	}

	// Without O_NONBLOCK, a FIFO of that name would block the open.
	f, err := os.OpenFile(r.file, syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
	if err != nil {
		return contents, err
	}
	defer f.Close()
	if err := r.checkPrivate(f); err != nil {
		return contents, err
	}
	if err := json.NewDecoder(io.LimitReader(f, maxRendezvousFileBytes)).Decode(&contents); err != nil ||
		len(contents.Addrs) == 0 {
		return contents, fmt.Errorf("%s has no address", r.file)
	}
	return contents, nil
}

func (r *rendezvous) openCredentials(contents rendezvousFile) (*auth.Credentials, error) {
	secret := r.secret
	if secret == "" {
		secret = contents.Secret
	}
	if secret == "" {
		return nil, fmt.Errorf("rank 0 has %s, but this instance does not", JobSecretEnv)
	}

	// The prefix keeps out the certificates of a cluster whose secret the user has reused.
	return auth.FromSecret("rendezvous " + secret)
}

// knock makes one attempt to present an instance to rank 0, and returns the means to reach that again. It fails with a
// [control.RefusedError] if the instance is not admitted. Successive calls take turns among the addresses.
func (r *rendezvous) knock(ctx context.Context, s instanceStatus) (control.Peer, orders, error) {
	contents, err := r.read()
	if err != nil {
		return control.Peer{}, orders{}, err
	}
	credentials, err := r.openCredentials(contents)
	if err != nil {
		return control.Peer{}, orders{}, err
	}

	// The address that answers selects this node's network for the whole job. That must not depend on how long a stale
	// rendezvous file was tried.
	if !slices.Equal(contents.Addrs, r.tried) {
		r.tried = contents.Addrs
		r.attempts = 0
	}
	addr := contents.Addrs[r.attempts%len(contents.Addrs)]
	r.attempts++

	// An address that is silent must soon give way to the next. A name needs time for the resolver.
	dialer := &net.Dialer{Timeout: control.ReachTimeout, KeepAliveConfig: control.KeepAlive}
	if r.file != "" {
		dialer.Timeout = control.PingTimeout
	}
	transport := &http.Transport{
		TLSClientConfig: credentials.TLSConfig(), DialContext: dialer.DialContext,
		TLSHandshakeTimeout: control.ReachTimeout,
	}
	defer transport.CloseIdleConnections()
	rank0 := control.Peer{Addr: addr, HTTP: &http.Client{Transport: transport}}
	ctx, cancel := context.WithTimeout(ctx, 2*control.ReachTimeout)
	defer cancel()
	o, err := methodPoll.Post(ctx, rank0, s)
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		err = fmt.Errorf("%s: %w", addr, errWrongSecret)
	case err == nil && o.LivenessPort.ID == "":
		err = fmt.Errorf("%s: an earlier job is still ending", addr)
	}

	// The name is not used again, so that the job does not depend on DNS.
	rank0.Addr = o.Addr
	return rank0, o, err
}
