package command

import (
	"flag"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

var update = flag.Bool("update", false, "rewrite the golden file")

// fillFields sets every field of v to a distinct nonzero value.
func fillFields(v reflect.Value, n *int) {
	*n++
	switch v.Kind() {
	case reflect.Struct:
		for _, field := range v.Fields() {
			if field.CanSet() {
				fillFields(field, n)
			}
		}
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fillFields(v.Index(0), n)
	case reflect.Array:
		fillFields(v.Index(0), n)
	case reflect.String:
		v.SetString(fmt.Sprintf("s%d", *n))
	case reflect.Interface: // the command of an Op
		v.Set(reflect.ValueOf(new(Unlink)))
		fillFields(v.Elem().Elem(), n)
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64, reflect.Uintptr:
		v.SetUint(uint64(*n)%250 + 1)
	default:
		v.SetInt(int64(-*n * 1000))
	}
}

// TestGolden pins the encoding of every command, which is part of the log format. The round trip
// also catches fields that Code omits.
func TestGolden(t *testing.T) {
	var got strings.Builder
	Kinds(func(k Kind, _ bool) {
		e := Entry{Header: Header{1, 2, 3, posix.Cred{UID: 4, GID: 5, Groups: []uint32{6}}}, Now: 7, Cmd: New(k)}
		if e.Cmd.Kind() != k {
			t.Errorf("New(%s).Kind() = %d", k, e.Cmd.Kind())
		}
		n := 0
		fillFields(reflect.ValueOf(e.Cmd).Elem(), &n)
		if c, ok := e.Cmd.(*SetTargets); ok {
			c.State = placement.Out
		}
		b := codec.Append(nil, &e)
		fmt.Fprintf(&got, "%s %x\n", k, b)
		var decoded Entry
		if err := codec.Decode(b, &decoded); err != nil || !reflect.DeepEqual(e, decoded) {
			t.Errorf("%s: round trip of %+v = %+v, %v", k, e.Cmd, decoded.Cmd, err)
		}
	})
	r := Result{}
	n := 0
	fillFields(reflect.ValueOf(&r).Elem(), &n)
	b := codec.Append(nil, &r)
	fmt.Fprintf(&got, "result %x\n", b)
	var decoded Result
	if err := codec.Decode(b, &decoded); err != nil || r != decoded {
		t.Errorf("round trip of %+v = %+v, %v", r, decoded, err)
	}
	const file = "testdata/commands.golden"
	if *update {
		if err := os.WriteFile(file, []byte(got.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if got.String() != string(want) {
		t.Errorf("encodings have changed:\n%s", got.String())
	}
}

func FuzzEntry(f *testing.F) {
	Kinds(func(k Kind, _ bool) { f.Add(codec.Append(nil, &Entry{Cmd: New(k)})) })
	f.Fuzz(func(t *testing.T, b []byte) {
		var e, decoded Entry
		if codec.Decode(b, &e) != nil {
			return
		}
		if err := codec.Decode(codec.Append(nil, &e), &decoded); err != nil || !reflect.DeepEqual(e, decoded) {
			t.Errorf("round trip of %+v = %+v, %v", e, decoded, err)
		}
	})
}
