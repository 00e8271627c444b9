package ucx

import (
	"io/fs"
	"os"
	"strings"
)

// ListPorts returns this host's active RDMA ports, such as "mlx5_0:1", without loading UCX.
func ListPorts() (ports []string) {
	sysfs := os.DirFS("/sys/class/infiniband")
	names, _ := fs.Glob(sysfs, "*/ports/*/state") // the pattern is valid
	for _, name := range names {
		if state, _ := fs.ReadFile(sysfs, name); strings.HasSuffix(string(state), ": ACTIVE\n") {
			parts := strings.Split(name, "/")
			ports = append(ports, parts[0]+":"+parts[2])
		}
	}
	return ports
}
