package transport

import "context"

// Offload carries the large bodies of one connection by other means, such as RDMA. It replaces each body with
// pieces of its own, which the connection delivers in order. An error closes the connection.
type Offload interface {
	// WriteBody sends body, and does not retain it. Calls do not overlap.
	WriteBody(write PieceWriter, body [][]byte) error
	// ReadBody receives n bytes into dst, or discards them if dst is nil. Calls do not overlap.
	ReadBody(read PieceReader, dst []byte, n int) error
	// Close makes blocked and later calls fail.
	Close()
}

// PieceWriter sends the concatenation of parts as one piece.
type PieceWriter func(parts ...[]byte) error

// PieceReader receives the next piece, which must have n bytes, into dst. A nil dst discards it.
type PieceReader func(dst []byte, n int) error

type offloadKey struct{}

// AllowOffload returns a context for dialing a connection whose bodies are file data. Only a connection that is
// dialed with such a context can have an [Offload].
func AllowOffload(ctx context.Context) context.Context {
	return context.WithValue(ctx, offloadKey{}, true)
}

// IsOffloadAllowed reports whether ctx derives from the result of [AllowOffload].
func IsOffloadAllowed(ctx context.Context) bool { return ctx.Value(offloadKey{}) != nil }

// OffloadOf returns the Offload of c, or nil.
func OffloadOf(c Conn) Offload {
	if c, ok := c.(interface{ Offload() Offload }); ok {
		return c.Offload()
	}
	return nil
}
