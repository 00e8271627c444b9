package wire

import "github.com/benchfs/benchfs/internal/base/codec"

// Methods for the changes that mounts have lost. A retry only repeats an event.
var (
	// AnnounceLoss makes the metadata leader record an event, and relay it.
	AnnounceLoss = Method[LostChanges, Empty]{ID: 0x0478, Name: "cluster.announce_loss", Idempotent: true}
	// RelayLoss makes another node record that event.
	RelayLoss = Method[LostChanges, Empty]{ID: 0x0479, Name: "cluster.relay_loss", Idempotent: true}
)

// LostChanges says that a mount has dropped changes which it had acknowledged.
type LostChanges struct {
	Client       string
	Count        uint32 // losses since its last announcement; a file can have several
	Path, Reason string // of the first; both are empty if the leader reports Count clients whose sessions have expired
}

// Code implements [codec.Message].
func (m *LostChanges) Code(c *codec.Coder) {
	c.String(&m.Client)
	codec.Uint(c, &m.Count)
	c.String(&m.Path)
	c.String(&m.Reason)
}
