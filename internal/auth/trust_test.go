package auth

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// issue has a new authority sign a certificate and returns the files.
func issue(t *testing.T, r Role, hosts []string, valid time.Duration) Files {
	t.Helper()
	dir := t.TempDir()
	a, err := NewAuthority(dir)
	if err != nil {
		t.Fatal(err)
	}
	return a.issue(t, dir, "node", r, hosts, valid)
}

func (a *Authority) issue(t *testing.T, dir, name string, r Role, hosts []string, valid time.Duration) Files {
	t.Helper()
	if err := a.Issue(dir, name, r, hosts, valid); err != nil {
		t.Fatal(err)
	}
	return Files{Cert: filepath.Join(dir, name+".pem"), Key: filepath.Join(dir, name+".key"), CA: filepath.Join(dir, "ca.pem")}
}

func secret(t *testing.T, text string) Files {
	name := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return Files{Secret: name}
}

func open(t *testing.T, f Files) *Trust {
	t.Helper()
	tr, err := Open(f)
	if err != nil {
		t.Fatal(err)
	}
	return tr
}

// meet connects a client with a server and returns what each says about the other.
func meet(t *testing.T, client, server *tls.Config) error {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	served := make(chan error, 1)
	go func() {
		nc, err := l.Accept()
		if err != nil {
			served <- err
			return
		}
		defer nc.Close()
		served <- tls.Server(nc, server).HandshakeContext(t.Context())
	}()
	d := tls.Dialer{Config: client}
	nc, err := d.DialContext(context.Background(), "tcp", l.Addr().String())
	if err == nil {
		defer nc.Close()
	}
	return errors.Join(err, <-served)
}

func TestWhoMayTalk(t *testing.T) {
	dir := t.TempDir()
	a, err := NewAuthority(dir)
	if err != nil {
		t.Fatal(err)
	}
	node := open(t, a.issue(t, dir, "node", Node, nil, time.Hour))
	client := open(t, a.issue(t, dir, "client", Client, nil, time.Hour))
	old := open(t, a.issue(t, dir, "old", Client, nil, -time.Minute))
	stranger := open(t, issue(t, Node, []string{"127.0.0.1"}, time.Hour))
	knows, guesses := open(t, secret(t, "correct horse battery")), open(t, secret(t, "correct horse batteries\n"))
	for _, c := range []struct {
		name           string
		client, server *tls.Config
		ok             bool
	}{
		{"client and node", client.Config(), node.Config(), true},
		{"node and node", node.Config(), node.Config(), true},
		{"a client that plays node", client.Config(), client.Config(), false},
		{"a client whose time is over", old.Config(), node.Config(), false},
		{"a client of another authority", stranger.Config(), node.Config(), false},
		{"a node of another authority", client.Config(), stranger.Config(), false},
		{"nobody", &tls.Config{InsecureSkipVerify: true}, node.Config(), false},
		{"two that know the secret", knows.Config(), open(t, secret(t, "correct horse battery\n")).Config(), true},
		{"one that does not", guesses.Config(), knows.Config(), false},
		{"a secret and a certificate", knows.Config(), node.Config(), false},
	} {
		if err := meet(t, c.client, c.server); (err == nil) != c.ok {
			t.Errorf("%s: %v", c.name, err)
		}
	}
}

// New files count without a restart, and broken ones do no harm.
func TestFilesChange(t *testing.T) {
	f := issue(t, Node, nil, time.Hour)
	server := open(t, f)
	replace := func(with Files) {
		t.Helper()
		for to, from := range map[string]string{f.Cert: with.Cert, f.Key: with.Key, f.CA: with.CA} {
			b, err := os.ReadFile(from)
			if err != nil {
				t.Fatal(err)
			}
			later := time.Now().Add(time.Minute)
			if err := errors.Join(os.WriteFile(to, b, 0o600), os.Chtimes(to, later, later)); err != nil {
				t.Fatal(err)
			}
		}
		server.looked = time.Time{}
	}
	next := issue(t, Node, nil, time.Hour)
	client := open(t, next)
	if err := meet(t, client.Config(), server.Config()); err == nil {
		t.Error("a stranger is let in")
	}
	replace(next)
	if err := meet(t, client.Config(), server.Config()); err != nil {
		t.Errorf("after the files were replaced: %v", err)
	}
	broken := secret(t, "no certificate at all").Secret
	replace(Files{Cert: broken, Key: broken, CA: broken})
	if err := meet(t, client.Config(), server.Config()); err != nil {
		t.Errorf("after the files were spoilt: %v", err)
	}
}

func TestOpenSaysWhatIsWrong(t *testing.T) {
	good := issue(t, Node, nil, time.Hour)
	if tr, err := Open(Files{}); tr != nil || err != nil || tr.Config() != nil || tr.URL("a:1") != "http://a:1" {
		t.Errorf("without files: %v, %v", tr, err)
	}
	for _, f := range []Files{
		{Cert: good.Cert},
		{Cert: good.Cert, Key: good.Key},
		{Cert: good.Cert, Key: good.Key, CA: good.Key},
		{Cert: good.CA, Key: good.Key, CA: good.CA},
		{Secret: good.CA, CA: good.CA},
		secret(t, "short"),
		{Secret: "/nowhere"},
	} {
		if _, err := Open(f); err == nil {
			t.Errorf("%+v is taken", f)
		}
	}
}
