package hardware

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"testing/fstest"
)

// The generator knows which networks it has built, and the ranking must find them from the addresses alone.
func TestRankGeneratedNetworks(t *testing.T) {
	const plain, renamed, routed, internal, partial, numKinds = 0, 1, 2, 3, 4, 5
	speeds := []int{0, 1000, 10_000, 25_000, 100_000, 400_000}
	for seed := range uint64(2000) {
		r := rand.New(rand.NewPCG(seed, 0))
		hosts := make([][]Link, 2+r.IntN(6))
		var current Network
		toBeat := math.MaxInt
		want := map[string]int{} // speeds, by the list of links
		for id := range 1 + r.IntN(7) {
			kind := r.IntN(numKinds)
			usual := speeds[r.IntN(len(speeds))]
			absent := r.IntN(len(hosts))
			format := []string{"10.%d.%d.%d/24", "fd00:%d:%d::%d/64"}[r.IntN(2)]
			slowest := math.MaxInt
			var links []Link
			for h := range hosts {
				l := Link{Name: fmt.Sprint("net", id), Mbps: usual}
				if r.IntN(10) == 0 {
					l.Mbps /= 4
				}
				subnet, number := 0, h+1
				switch {
				case id == 0:
					toBeat = min(toBeat, cmp.Or(l.Mbps, assumedMbps))
				case kind == plain:
				case kind == renamed:
					l.Name += fmt.Sprint("p", h)
				case kind == routed:
					subnet = h / 2
				case kind == internal:
					number = 1
				case kind == partial && h == absent:
					continue
				}
				l.Prefix = netip.MustParsePrefix(fmt.Sprintf(format, id, subnet, number))
				hosts[h] = slices.Insert(hosts[h], r.IntN(len(hosts[h])+1), l)
				links = append(links, l)
				slowest = min(slowest, l.Mbps)
			}
			if id == 0 {
				current = links
			} else if kind != internal && kind != partial && slowest > toBeat {
				want[fmt.Sprint(links)] = slowest
			}
		}

		last := math.MaxInt
		for _, n := range RankNetworks(hosts, current) {
			key := fmt.Sprint([]Link(n))
			if want[key] == 0 || want[key] > last {
				t.Fatalf("seed %d: %s is unexpected or out of order; want %v", seed, key, want)
			}
			last = want[key]
			delete(want, key)
		}
		if len(want) > 0 {
			t.Fatalf("seed %d: missed %v", seed, want)
		}
	}
}

func TestReadSpeed(t *testing.T) {
	sys := fstest.MapFS{}
	for _, tt := range []struct {
		name, claimed string
		entries       []string
		want          int
	}{
		{"a", "1000", []string{"device"}, 1000},
		{"b", "1000", []string{"device"}, 1000},
		{"virtio", "-1", []string{"device"}, 0},
		{"veth", "10000", nil, 0},
		{"docker", "10000", []string{"lower_veth"}, 0},
		{"bridge", "10000", []string{"lower_veth", "lower_a"}, 1000},
		{"bond", "2000", []string{"lower_a", "lower_b"}, 2000},
		{"failover", "1000", []string{"lower_a", "lower_b"}, 1000},
		{"vlan", "", []string{"lower_bond"}, 2000},
	} {
		sys[tt.name+"/speed"] = &fstest.MapFile{Data: []byte(tt.claimed + "\n")}
		for _, e := range tt.entries {
			sys[tt.name+"/"+e] = &fstest.MapFile{}
		}
		if got := readSpeed(sys, tt.name); got != tt.want {
			t.Errorf("%s has %d Mb/s, want %d", tt.name, got, tt.want)
		}
	}
}

// Each drive is mounted several times, as bind mounts or subvolumes, and is to be named once or not at all.
func TestSelectGeneratedDrives(t *testing.T) {
	for seed := range uint64(1000) {
		r := rand.New(rand.NewPCG(seed, 0))
		var mounts []drive
		var used []uint64
		var want []string
		for id := range r.Uint64N(9) {
			name := fmt.Sprint(id)
			free := r.Int64N(4 * minUsefulBytes)
			isUsed, isWritable := false, false
			for range 1 + r.IntN(3) {
				d := drive{Device: 2*id + r.Uint64N(2), Free: free, source: name}
				if r.IntN(2) == 0 {
					d.dir = name
					isWritable = true
				}
				if r.IntN(5) == 0 {
					used = append(used, d.Device)
					isUsed = true
				}
				mounts = slices.Insert(mounts, r.IntN(len(mounts)+1), d)
			}
			if isWritable && !isUsed && free >= minUsefulBytes {
				want = append(want, name)
			}
		}
		if got := selectUnused(mounts, used); !slices.Equal(got, want) {
			t.Fatalf("seed %d: got %v, want %v", seed, got, want)
		}
	}
}
