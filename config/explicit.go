package config

import (
	"encoding/json"
	"fmt"
	"maps"
)

// A launcher passes on only the keys that its user has set. The defaults must not travel with them: they differ
// between hosts, and would replace the saved values of a node that already has a file.

// Set assigns value to field, which points into c, and marks its key as set explicitly.
func Set[T any](c *Config, field *T, value T) {
	*field = value
	c.markSet(c.findKey(field))
}

// IsSet reports whether field, which points into c, has its value from a file, a variable or [Set].
func (c *Config) IsSet(field any) bool { return c.isSet(c.findKey(field)) }

// Apply copies the keys that are set in overrides to c.
func (c *Config) Apply(overrides *Config) {
	own := c.keys()
	for i, k := range overrides.keys() {
		if overrides.isSet(k) {
			own[i].value.Set(k.value)
			c.markSet(k)
		}
	}
}

// ListSetVariables returns the names of the environment variables that would override the keys that are set.
func (c *Config) ListSetVariables() (names []string) {
	for _, k := range c.keys() {
		if c.isSet(k) {
			names = append(names, k.envVar())
		}
	}
	return names
}

// MarshalJSON encodes the keys that are set, by section.key.
func (c *Config) MarshalJSON() ([]byte, error) {
	values := map[string]any{}
	for _, k := range c.keys() {
		if c.isSet(k) {
			values[k.path()] = k.value.Interface()
		}
	}
	return json.Marshal(values)
}

// UnmarshalJSON undoes [Config.MarshalJSON]. The other keys get this host's defaults.
func (c *Config) UnmarshalJSON(text []byte) error {
	var values map[string]json.RawMessage
	if err := json.Unmarshal(text, &values); err != nil {
		return err
	}

	*c = *Default()
	for _, k := range c.keys() {
		value, ok := values[k.path()]
		if !ok {
			continue
		}
		if err := json.Unmarshal(value, k.value.Addr().Interface()); err != nil {
			return fmt.Errorf("%s: %w", k.path(), err)
		}
		c.markSet(k)
	}
	return nil
}

func (c *Config) findKey(field any) key {
	for _, k := range c.keys() {
		if k.value.Addr().Interface() == field {
			return k
		}
	}
	panic("config: not a pointer to a setting of this configuration")
}

func (c *Config) isSet(k key) bool {
	_, ok := c.origins[k.path()]
	return ok
}

func (c *Config) markSet(k key) {
	// A copy of a Config shares the map, and must not see the change.
	origins := map[string]origin{}
	maps.Copy(origins, c.origins)
	origins[k.path()] = origin{}
	c.origins = origins
}
