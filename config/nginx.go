package config

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/base/bytesize"
)

// NginxCache is an entry of metrics.nginx.cache_paths.
type NginxCache struct {
	Zone     string
	Dir      string
	MaxBytes int64 // 0 means unlimited
}

// ParseNginxCaches parses metrics.nginx.cache_paths. Each entry holds the arguments of a
// proxy_cache_path directive, of which only the path, keys_zone and max_size matter.
func (m Metrics) ParseNginxCaches() (all []NginxCache, err error) {
	for _, text := range m.NginxCaches {
		var c NginxCache
		for i, arg := range strings.Fields(text) {
			switch name, value, _ := strings.Cut(arg, "="); {
			case i == 0:
				c.Dir = arg
			case name == "keys_zone":
				c.Zone, _, _ = strings.Cut(value, ":")
			case name == "max_size":
				c.MaxBytes, err = bytesize.Parse(value)
				if err != nil {
					return nil, fmt.Errorf("%q: %w", text, err)
				}
			}
		}
		if !filepath.IsAbs(c.Dir) || c.Zone == "" {
			return nil, fmt.Errorf("%q is not of the form /var/cache/nginx keys_zone=NAME [max_size=10g]", text)
		} else if slices.ContainsFunc(all, func(o NginxCache) bool { return o.Zone == c.Zone }) {
			return nil, fmt.Errorf("the zone %s is listed twice", c.Zone)
		}
		all = append(all, c)
	}
	return all, nil
}
