//go:build !ucx || !cgo

package ucx

import (
	"errors"
	"net"
	"time"

	"go.uber.org/zap"
)

// Open returns an error, because this build has no UCX support.
func Open() error { return errors.New("this program was built without UCX") }

// Upgrade returns nil, so all connections use TCP.
func Upgrade(*zap.Logger) func(nc net.Conn, stall time.Duration) (net.Conn, error) { return nil }

// Connections returns 0.
func Connections() float64 { return 0 }
