package volume

// Ref holds a value that only this module can retrieve. A public type embeds a Ref under an
// unexported alias, which adds nothing to its API, and [Unwrap] recovers the value.
type Ref[T any] struct{ value T }

// NewRef returns a Ref that holds value.
func NewRef[T any](value T) Ref[T] { return Ref[T]{value} }

func (r Ref[T]) unwrap() T { return r.value }

// Unwrap returns the *Volume of a *client.FS, or the *Handle of a *client.File. The wrapper keeps
// ownership.
func Unwrap[T any](wrapper interface{ unwrap() T }) T { return wrapper.unwrap() }
