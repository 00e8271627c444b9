package state

import "github.com/benchfs/benchfs/internal/model/command"

func (c *applier) revokeCertificate(m *command.RevokeCertificate) command.Result {
	if _, known := c.revokedCerts.Get(*m); !known {
		c.revokedCerts.Set(*m)

		// The map is unchanged, but its new epoch makes all nodes read the list again.
		c.publishMap(new(*c.cluster))
	}
	return command.Result{}
}

// RevokedCertificates returns the revocation list, sorted by serial number.
func (s *State) RevokedCertificates() []command.RevokeCertificate {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.revokedCerts.Items()
}
