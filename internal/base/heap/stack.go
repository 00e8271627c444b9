package heap

import "runtime"

// GrowStack grows a new goroutine's stack to 16 KiB in one step, while it is still cheap to copy. Otherwise the runtime
// would copy it several times on the way through an RPC.
func GrowStack() { useStack(false) }

//go:noinline
func useStack(never bool) {
	if never {
		var frame [10 << 10]byte
		runtime.KeepAlive(&frame)
	}
}
