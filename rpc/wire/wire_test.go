package wire_test

import (
	"bytes"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/golden"
)

// method is a wire.Method with its types erased.
type method struct {
	id             uint16
	name           string
	idempotent     bool
	request, reply reflect.Type
}

func of[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](m wire.Method[Req, Resp]) method {
	return method{m.ID, m.Name, m.Idempotent, reflect.TypeFor[Req](), reflect.TypeFor[Resp]()}
}

// methods returns all methods, sorted by ID.
func methods() []method {
	all := []method{
		of(wire.Lookup), of(wire.ReadDir), of(wire.ReadDirs), of(wire.Xattr), of(wire.StatFS), of(wire.KeepAlive),
		of(wire.LastChange),
		of(wire.SetQuota), of(wire.ListQuotas),
		of(wire.ReadChunks), of(wire.ReadHeld), of(wire.ListHeld), of(wire.ReclaimSpace), of(wire.WriteChunks),
		of(wire.ReserveSpace), of(wire.SurveySpace),
		of(wire.ReadChunk), of(wire.WriteChunk), of(wire.PunchChunk), of(wire.SyncChunks), of(wire.ChunkMap),
		of(wire.LocateChunk), of(wire.LocateSource), of(wire.ChunkEnd),
		of(wire.FileExtent), of(wire.FenceFile), of(wire.RemoveFiles), of(wire.Replicate), of(wire.ListChunks),
		of(wire.CopyChunk), of(wire.Scrub), of(wire.Committed), of(wire.ReconcileChunk), of(wire.FindUndone),
		of(wire.CompareChunks),
		of(wire.ClusterMap), of(wire.Hello), of(wire.Join), of(wire.Heartbeat), of(wire.ClusterStatus), of(wire.Synced),
		of(wire.Follow), of(wire.DataStates), of(wire.MarkDiscard), of(wire.FindPaths),
		of(wire.AnnounceLoss), of(wire.RelayLoss),
		of(wire.Stream), of(wire.Sharing), of(wire.Reserve),
		of(wire.TakeSnapshot), of(wire.UpdateSnapshot), of(wire.Observe), of(wire.TrackLosses),
		of(wire.FindStubs), of(wire.ListStubs),
		of(wire.FindLock), of(wire.AwaitLock), of(wire.Administer), of(wire.Ping), of(wire.DropCaches),
		of(wire.PingPeer), of(wire.CheckRDMA), of(wire.RaftStatus),
		of(wire.Dump), of(wire.Load), of(wire.Fsck), of(wire.FindLoss), of(wire.ClearLoss), of(wire.RecordLoss),
		of(wire.PushChunk), of(wire.Inspect),
		of(wire.AuthorizeData), of(wire.Revoke),
		of(wire.ListRevoked), of(wire.ReadAudit), of(wire.ReadSource), of(wire.ListSource), of(wire.Prefetch),
		of(wire.PollFetches), of(wire.DeliverBlob), of(wire.InspectSource),
	}
	command.Kinds(func(k command.Kind, client bool) {
		if client {
			all = append(all, of(wire.Mutate(k)))
		}
	})
	slices.SortFunc(all, func(a, b method) int { return int(a.id) - int(b.id) })
	return all
}

// TestMethods checks that the list above is complete and that IDs and names are unique.
func TestMethods(t *testing.T) {
	names, listed := map[string]bool{}, 0
	for i, m := range methods() {
		if i > 0 && methods()[i-1].id == m.id || names[m.name] {
			t.Errorf("%#04x %s: duplicate ID or name", m.id, m.name)
		}
		names[m.name] = true
		if !strings.HasPrefix(fmt.Sprintf("%04x", m.id), "02") {
			listed++
		}
	}
	if n := countDeclaredMethods(t); n != listed {
		t.Errorf("package declares %d methods, methods() lists %d: add the missing ones and run with -update",
			n, listed)
	}
}

// countDeclaredMethods counts the package's variables of type Method.
func countDeclaredMethods(t *testing.T) (n int) {
	files, err := os.ReadDir(".")
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range files {
		if f.IsDir() || strings.HasSuffix(f.Name(), "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), f.Name(), nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range file.Decls {
			if g, ok := d.(*ast.GenDecl); ok && g.Tok == token.VAR {
				ast.Inspect(g, func(node ast.Node) bool {
					if x, ok := node.(*ast.IndexListExpr); ok {
						if id, ok := x.X.(*ast.Ident); ok && id.Name == "Method" {
							n++
						}
					}
					return true
				})
			}
		}
	}
	return n
}

// TestProtocolDocument compares the table in docs/contributing/protocol.md with the methods.
func TestProtocolDocument(t *testing.T) {
	const name, begin, end = "../../docs/contributing/protocol.md", "<!-- methods -->\n", "<!-- end of methods -->\n"
	doc, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	before, rest, found := strings.Cut(string(doc), begin)
	got, after, ended := strings.Cut(rest, end)
	if !found || !ended {
		t.Fatalf("%s has no table of methods", name)
	}
	want := "| id | method | request | reply | idempotent |\n|---|---|---|---|---|\n"
	for _, m := range methods() {
		idempotent := "yes"
		if !m.idempotent {
			idempotent = "no"
		}
		want += fmt.Sprintf("| 0x%04x | %s | %s | %s | %s |\n", m.id, m.name, m.request, m.reply, idempotent)
	}
	want = strings.ReplaceAll(want, "wire.", "")
	if got == want {
		return
	}
	if !*golden.Update {
		t.Fatalf("method table in %s is out of date; run: go test ./rpc/wire -update", name)
	}
	if err := os.WriteFile(name, []byte(before+begin+want+end+after), 0o644); err != nil {
		t.Fatal(err)
	}
}

// messages returns every type that a peer can send.
func messages() []reflect.Type {
	all := []reflect.Type{reflect.TypeFor[wire.Status]()}
	for _, m := range methods() {
		for _, typ := range []reflect.Type{m.request, m.reply} {
			if !slices.Contains(all, typ) {
				all = append(all, typ)
			}
		}
	}
	return all
}

// FuzzMessages decodes arbitrary bytes as each message type. Any message that decodes must
// round-trip.
func FuzzMessages(f *testing.F) {
	types := messages()
	for i := range types {
		f.Add(uint8(i), make([]byte, 64))
		f.Add(uint8(i), bytes.Repeat([]byte{1}, 64))
	}
	command.Kinds(func(k command.Kind, _ bool) {
		i := slices.Index(types, reflect.TypeFor[command.Entry]())
		f.Add(uint8(i), codec.Append(nil, &command.Entry{Cmd: command.New(k)}))
	})
	f.Fuzz(func(t *testing.T, which uint8, data []byte) {
		typ := types[int(which)%len(types)]
		first := reflect.New(typ).Interface().(codec.Message)
		c := codec.NewDecoder(data)
		first.Code(c)
		if c.Err() != nil {
			return
		}
		encoded := codec.Append(nil, first)
		second := reflect.New(typ).Interface().(codec.Message)
		if err := codec.Decode(encoded, second); err != nil {
			t.Fatalf("%s from % x: decode after re-encoding: %v", typ, data, err)
		}
		if reencoded := codec.Append(nil, second); !bytes.Equal(reencoded, encoded) {
			t.Errorf("%s from % x: % x round-tripped to % x", typ, data, encoded, reencoded)
		}
	})
}

func TestStatus(t *testing.T) {
	for _, s := range []*wire.Status{
		{}, wire.Fail(syscall.ENOENT), wire.Busy("full"), wire.NotLeader("a:1"), wire.IOError("sector %d", 3),
	} {
		var got wire.Status
		if err := codec.Decode(codec.Append(nil, s), &got); err != nil || got != *s {
			t.Errorf("%+v round-tripped to %+v, %v", s, got, err)
		}
	}
	if err := error(wire.Fail(syscall.ENOENT)); !strings.Contains(err.Error(), "no such file") ||
		!errors.Is(err, fs.ErrNotExist) {
		t.Errorf("%v is not fs.ErrNotExist", err)
	}
}
