package volume

// SessionID returns the ID of the current session, which must exist. It is for tests.
func (v *Volume) SessionID() uint64 { return v.session.current.Load().id }

// ExpireLease makes the client treat its session lease as expired, as after a long network
// partition. It is for tests.
func (v *Volume) ExpireLease() { v.session.current.Load().lease.Store(0) }
