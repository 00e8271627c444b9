package auth

import (
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"
)

func TestIdentitySurvivesCertificate(t *testing.T) {
	dir := t.TempDir()
	a, err := NewAuthority(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []Identity{
		{Name: "alice", Role: User, UID: 1000, Groups: []uint32{200, 100}, Dir: "/a b/é&ro=0#?", ReadOnly: true},
		{Name: "login", Role: Host, RootSquash: true},
		{Name: "node", Role: Node},
	} {
		if err := a.Issue(dir, want, nil, time.Hour); err != nil {
			t.Fatal(err)
		}
		name := filepath.Join(dir, want.Name)
		credentials, err := Open(Files{Cert: name + ".pem", Key: name + ".key", CA: filepath.Join(dir, "ca.pem")})
		if err != nil {
			t.Fatal(err)
		}
		got, err := credentials.ReadCertificate(name + ".pem")
		if err != nil {
			t.Fatal(err)
		}
		got.Serial = ""
		if !reflect.DeepEqual(*got, want) {
			t.Errorf("identity = %#v, want %#v", *got, want)
		}
	}
}

func TestParseIdentityRejects(t *testing.T) {
	for _, uri := range []string{
		"benchfs:", "benchfs:anonymous", "benchfs:root", "benchfs:host?future=1", "benchfs:host?ro=yes",
		"benchfs:host?dir=",
		"benchfs:host?dir=a", "benchfs:host?dir=/a/..", "benchfs:host?uid=1", "benchfs:host?ro=1;squash=1",
		"benchfs:admin?ro=1",
		"benchfs:user", "benchfs:user?uid=0&gid=1", "benchfs:user?uid=1", "benchfs:user?uid=4294967296&gid=1",
	} {
		if id, err := ParseIdentity(uri); err == nil {
			t.Errorf("ParseIdentity(%q) = %#v", uri, id)
		}
	}
}

func TestRegistry(t *testing.T) {
	addrs := []string{filepath.Base(filepath.Dir(t.TempDir())) + ".invalid:1"}
	first, second := Files{Secret: filepath.Join(t.TempDir(), SecretName)},
		Files{Secret: filepath.Join(t.TempDir(), SecretName)}
	check := func(when string, err error, want Files) {
		t.Helper()
		if got := Find(addrs); err != nil || got != want {
			t.Fatalf("%s: %v; found %+v, want %+v", when, err, got, want)
		}
	}
	check("create", CreateSecret(first.Secret), Files{})
	check("create", CreateSecret(second.Secret), Files{})
	check("register", Register(addrs, first), first)
	check("reuse the address", Register(addrs, second), second)
	check("stop the former cluster", Unregister(addrs, first), second)
	check("stop", Unregister(addrs, second), Files{})
	check("restart", Register(addrs, second), second)
	check("delete the cluster", os.Remove(second.Secret), Files{})
}

func TestPruneKeepsOtherMountNamespaces(t *testing.T) {
	dir := t.TempDir()
	if err := writeEntry(dir+"/deleted", Files{Secret: "/missing"}); err != nil {
		t.Fatal(err)
	}
	if e := readEntry(dir + "/deleted"); e.Mounts != mountNamespace() {
		t.Errorf("the entry names namespace %q, want %q", e.Mounts, mountNamespace())
	}
	if err := os.WriteFile(dir+"/hidden", []byte(`{"Secret":"/missing","Mounts":"mnt:[1]"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	pruneRegistry(dir)
	if left, _ := os.ReadDir(dir); len(left) != 1 || left[0].Name() != "hidden" {
		t.Errorf("pruning left %v, want only hidden", left)
	}
}
