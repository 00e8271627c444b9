// Package helper runs benchfs-ucx, the child process in which UCX lives, and defines the messages to and from it.
// The child registers memory that it shares with its parent, and fills parts of that by RDMA reads.
package helper

// Name is the file name of the program.
const Name = "benchfs-ucx"

// Arguments of the program.
const (
	// ServeFlag makes it send a [Region], and then a [Reply] for each [Request], as lines of JSON.
	ServeFlag = "--serve=1"
	// ListFlag makes it print the directories of UCX's libraries and settings, one per line.
	ListFlag = "--list-dirs"
)

// Descriptors that a serving child inherits.
const (
	SocketFD = 3 + iota // it exits at the end of this stream
	MemoryFD
)

// DeviceDir holds the RDMA device files.
const DeviceDir = "/dev/infiniband"

// Region tells a peer how to read the memory of one run of a helper.
type Region struct {
	ID      uint64 // random, and not 0
	Address []byte // of the UCX worker
	Key     []byte // packed remote key
	Base    uint64 // virtual address
	Bytes   int
}

// Request asks for an RDMA read.
type Request struct {
	ID     uint64
	Region uint64

	// Connect, if set, lets the helper create an endpoint for the region if it has none. Without Connect, a read
	// from such a region fails.
	Connect  *Region `json:",omitempty"`
	From, To int     // byte offsets in the remote and the local memory
	Bytes    int
}

// Reply reports that a read has ended, and no longer writes to the local memory.
type Reply struct {
	ID     uint64
	Error  string `json:",omitempty"`
	Device string `json:",omitempty"` // after Connect; for example "mlx5_0:1 (rc_mlx5)"
}
