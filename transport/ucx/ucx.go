// Package ucx carries frames over UCX, which uses RDMA where available. It is an upgrade for
// package tcp: every connection is established and authenticated over TCP, and stays on TCP if the
// peer has no UCX support or is unreachable over UCX.
//
// It requires cgo and the ucx build tag; otherwise [Open] returns an error. See docs/decisions/0008
// for the design.
package ucx
