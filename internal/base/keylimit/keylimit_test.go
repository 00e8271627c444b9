package keylimit

import (
	"crypto/tls"
	"errors"
	"math/rand/v2"
	"net"
	"testing"
)

func newRecord(size int) []byte {
	return append([]byte{23, 3, 3, byte(size >> 8), byte(size)}, make([]byte, size)...)
}

func TestCountIsIndependentOfSegmentation(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		want := random.Int64N(50)
		var stream []byte
		for range want {
			stream = append(stream, newRecord(random.IntN(1<<random.IntN(15)))...)
		}
		var counter recordCounter
		for len(stream) > 0 {
			n := min(len(stream), random.IntN(1<<random.IntN(16)))
			counter.scan(stream[:n])
			stream = stream[n:]
		}
		if got := counter.records.Load(); got != want {
			t.Fatalf("seed %d: counted %d records, want %d", seed, got, want)
		}
	}
}

// endlessPeer accepts every write, and has a record for every read.
type endlessPeer struct{ net.Conn }

func (endlessPeer) Write(p []byte) (int, error) { return len(p), nil }
func (endlessPeer) Read(p []byte) (int, error)  { return copy(p, newRecord(1)), nil }

func TestLimits(t *testing.T) {
	const limit = 10
	sender := &conn{Conn: endlessPeer{}, limit: limit}
	receiver := &conn{Conn: endlessPeer{}, limit: limit}
	tunneled := tls.Client(Wrap(tls.Client(receiver, nil)), nil)
	for n := 1; n <= limit+2; n++ {
		if _, err := sender.Write(newRecord(1)); errors.Is(err, ErrExhausted) != (n > limit) {
			t.Errorf("record %d: Write = %v", n, err)
		}
		_, _ = receiver.Read(make([]byte, 100))
		for name, c := range map[string]net.Conn{"sender": sender, "receiver": receiver, "tunneled": tunneled} {
			if got := NeedsRenewal(c); got != (n >= limit/2) {
				t.Errorf("record %d: NeedsRenewal(%s) = %v", n, name, got)
			}
		}
	}
}
