package config

import (
	"encoding/json"
	"errors"
	"slices"
	"testing"
)

// Each key in turn is set, sent as JSON and applied to a configuration in which no key has its default.
func TestOnlySetKeysOverride(t *testing.T) {
	for i := range Default().keys() {
		for _, toDefault := range []bool{true, false} {
			sent, saved := Default(), Default()
			k := sent.keys()[i]
			for n, other := range saved.keys() {
				if n != i || toDefault {
					changeKey(t, other)
				}
			}
			if !toDefault {
				changeKey(t, k)
			}
			sent.markSet(k)
			before := saved.Settings()

			var received Config
			text, err := json.Marshal(sent)
			if err := errors.Join(err, json.Unmarshal(text, &received)); err != nil {
				t.Fatal(err)
			}
			saved.Apply(&received)

			changed := saved.FindChanged(before)
			if got := saved.keys()[i].text(); got != k.text() || !slices.Equal(changed, []string{k.path()}) {
				t.Errorf("%s changed %q, and the key is %s", text, changed, got)
			}
			if got := received.ListSetVariables(); !slices.Equal(got, []string{k.envVar()}) {
				t.Errorf("%s has the variables %q", text, got)
			}
		}
	}
}
