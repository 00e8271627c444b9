package store

// Topology describes the other stores of a cluster. Its slices must not be modified.
type Topology struct {
	// Peers are the base URLs, such as http://10.0.0.2:9180, of the stores that queries fan out to.
	Peers []string
	// Replicas are the remote write URLs of the stores that replicate writes sent only to this store.
	Replicas []string
	// RuleStores are the base URLs of the stores that evaluate rules, with "" for this store. All of them
	// evaluate at the same timestamps and get the same results.
	RuleStores []string
}

// standalone is the topology of a store without a cluster.
func standalone() Topology { return Topology{RuleStores: []string{""}} }
