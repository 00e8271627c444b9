package wire

import (
	"maps"
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// Inspect returns a node's active configuration and its time.
var Inspect = Method[Empty, InspectReply]{ID: 0x040f, Name: "cluster.inspect", Idempotent: true}

// Settings maps configuration keys to their values, or to checksums of them.
type Settings map[string]string

// Code implements [codec.Message].
func (m *Settings) Code(c *codec.Coder) {
	keys := slices.Sorted(maps.Keys(*m))
	if c.Decoding() {
		*m = Settings{}
	}
	codec.Slice(c, &keys, func(c *codec.Coder, key *string) {
		value := (*m)[*key]
		c.String(key)
		c.String(&value)
		if c.Decoding() {
			(*m)[*key] = value
		}
	})
}

// InspectReply describes a running node.
type InspectReply struct {
	Node     string
	Settings Settings
	Now      int64 // Unix nanoseconds
}

// Code implements [codec.Message].
func (m *InspectReply) Code(c *codec.Coder) {
	c.String(&m.Node)
	m.Settings.Code(c)
	codec.Int(c, &m.Now)
}
