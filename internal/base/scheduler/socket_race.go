//go:build race

package scheduler

import "syscall"

// Read and Write tell the race detector about their buffers, and that a message is sent before it is received.
var Read, Write = syscall.Read, syscall.Write
