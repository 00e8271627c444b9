package posix

import (
	"encoding/base64"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// Stub says where the contents of a released inode are. A resident inode has the zero value.
type Stub struct {
	Source  string // ID of an attachment; knowing it permits reading all of that
	Path    string // relative to the source
	Version string // that the file there must have
}

// IsZero reports whether s names nothing.
func (s Stub) IsZero() bool { return s == Stub{} }

// Code implements [codec.Message].
func (s *Stub) Code(c *codec.Coder) {
	c.String(&s.Source)
	c.String(&s.Path)
	c.String(&s.Version)
}

// MarshalText keeps a path that is not UTF-8 intact in JSON.
func (s Stub) MarshalText() ([]byte, error) {
	c := codec.NewEncoder(nil)
	s.Code(c)
	return base64.StdEncoding.AppendEncode(nil, c.Bytes()), nil
}

// UnmarshalText is the inverse of MarshalText.
func (s *Stub) UnmarshalText(text []byte) error {
	encoded, err := base64.StdEncoding.AppendDecode(nil, text)
	if err != nil {
		return err
	}

	c := codec.NewDecoder(encoded)
	s.Code(c)
	return c.Finish()
}
