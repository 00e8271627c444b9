//go:build ucx && cgo

package ucx

import (
	"errors"
	"net"
)

// Decline negotiates as a peer that cannot connect over UCX.
func Decline(nc net.Conn) error {
	_, err := negotiate(nc, streamAddr{}, func(streamAddr) error { return errors.New("no device") })
	return err
}
