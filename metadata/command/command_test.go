package command

import (
	"flag"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

var update = flag.Bool("update", false, "write the golden file anew")

// fill gives every field of v a value of its own.
func fill(v reflect.Value, n *int) {
	*n++
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			fill(v.Field(i), n)
		}
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0), n)
	case reflect.String:
		v.SetString(fmt.Sprintf("s%d", *n))
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64, reflect.Uintptr:
		v.SetUint(uint64(*n)%250 + 1)
	default:
		v.SetInt(int64(-*n * 1000))
	}
}

// TestGolden pins the coding of every command: logs on disk are full of them. It also shows that no field is forgotten.
func TestGolden(t *testing.T) {
	var got strings.Builder
	Kinds(func(k Kind, _ bool) {
		e := Entry{Header: Header{1, 2, 3, posix.Cred{UID: 4, GID: 5, Groups: []uint32{6}}}, Now: 7, Cmd: New(k)}
		if e.Cmd.Kind() != k {
			t.Errorf("%s says that it is of kind %d", k, e.Cmd.Kind())
		}
		n := 0
		fill(reflect.ValueOf(e.Cmd).Elem(), &n)
		switch c := e.Cmd.(type) {
		case *SetTargets:
			c.State = placement.Out
		case *SetAttr:
			c.Mask |= SetBelow
		}
		b := codec.Append(nil, &e)
		fmt.Fprintf(&got, "%s %x\n", k, b)
		var back Entry
		if err := codec.Decode(b, &back); err != nil || !reflect.DeepEqual(e, back) {
			t.Errorf("%s: %+v came back as %+v, %v", k, e.Cmd, back.Cmd, err)
		}
	})
	r := Result{}
	n := 0
	fill(reflect.ValueOf(&r).Elem(), &n)
	b := codec.Append(nil, &r)
	fmt.Fprintf(&got, "result %x\n", b)
	var back Result
	if err := codec.Decode(b, &back); err != nil || r != back {
		t.Errorf("%+v came back as %+v, %v", r, back, err)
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
		t.Errorf("codings have changed:\n%s", got.String())
	}
}

func FuzzEntry(f *testing.F) {
	Kinds(func(k Kind, _ bool) { f.Add(codec.Append(nil, &Entry{Cmd: New(k)})) })
	f.Fuzz(func(t *testing.T, b []byte) {
		var e, again Entry
		if codec.Decode(b, &e) != nil {
			return
		}
		if err := codec.Decode(codec.Append(nil, &e), &again); err != nil || !reflect.DeepEqual(e, again) {
			t.Errorf("%+v came back as %+v, %v", e, again, err)
		}
	})
}
