package delegation

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
)

func TestBlockCounter(t *testing.T) {
	tests := []struct {
		name   string
		grant  command.Grant
		writes [][2]int64
		want   int64
	}{
		{
			"sectors shared by writes count once",
			command.Grant{Exclusive: true, Dense: true},
			[][2]int64{{0, 100}, {100, 5100}},
			16,
		},
		{
			"write after a hole",
			command.Grant{Exclusive: true, Dense: true, Size: 1},
			[][2]int64{{1 << 20, 1<<20 + 1}},
			16,
		},
		{"file with holes", command.Grant{Exclusive: true, Size: 8192}, [][2]int64{{4096, 4106}}, -1},
		{"shared overwrite", command.Grant{Dense: true, Size: 8192}, [][2]int64{{4096, 8192}}, 0},
		{"shared growth", command.Grant{Dense: true, Size: 8192}, [][2]int64{{8192, 8193}}, -1},
	}
	for _, tt := range tests {
		c := newBlockCounter(placement.Layout{ChunkBytes: 1 << 20}, tt.grant)
		for _, w := range tt.writes {
			c.add(w[0], w[1], false)
		}
		if got := c.total(); got != tt.want {
			t.Errorf("%s: %d blocks, want %d", tt.name, got, tt.want)
		}
	}
}
