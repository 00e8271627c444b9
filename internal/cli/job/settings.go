package job

import (
	"slices"
	"strings"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/launch"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// settingFlags are the flags of run and up that set a key of the configuration. Zero means that one was not given.
type settingFlags struct {
	replicas              int
	durability, transport string
}

func (f *settingFlags) validateSettings() error {
	switch {
	case f.replicas < 0 || f.replicas > placement.MaxReplicas:
		return app.Usagef("--replicas: %d is not between 1 and %d", f.replicas, placement.MaxReplicas)
	case f.durability != "" && !slices.Contains(config.Durabilities, f.durability):
		return app.Usagef("--durability: %q is not %s", f.durability, strings.Join(config.Durabilities, " or "))
	case f.transport != "" && !slices.Contains(config.Transports, f.transport):
		return app.Usagef("--transport: %q is not %s", f.transport, strings.Join(config.Transports, " or "))
	}
	return nil
}

func (f *settingFlags) applySettings(c *config.Config) {
	if f.replicas != 0 {
		config.Set(c, &c.Storage.Replicas, f.replicas)
	}
	if f.durability != "" {
		config.Set(c, &c.Cluster.Durability, f.durability)
	}
	if f.transport != "" {
		config.Set(c, &c.Network.Transport, f.transport)
	}
}

// loadSettings returns the settings of the environment, overridden by the flags.
func (f *settingFlags) loadSettings() (*config.Config, error) {
	c, err := launch.LoadSettings()
	if err != nil {
		return nil, err
	}
	f.applySettings(c)
	return c, nil
}
