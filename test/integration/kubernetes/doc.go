// Package kubernetes runs the example Job on a real Kubernetes of one node. Only the DNS server and the device plugin
// for /dev/fuse are the test's own. Run it with 'make test-long WHAT=kubernetes'.
package kubernetes
