package ucx

import (
	"context"
	"hash/crc32"
	"slices"
	"time"

	"github.com/benchfs/benchfs/transport"
)

// WriteBody implements [transport.Offload].
func (l *link) WriteBody(write transport.PieceWriter, body [][]byte) error {
	l.awaitSetup()

	// The cursor modifies its list of parts, which belongs to the caller. Staging copies the data, so we can return
	// before the peer has read it.
	rest := cursor(slices.Clone(body))
	for {
		n := min(transport.BodyLen(rest), batchBytes)
		if n == 0 {
			return nil
		}

		if b := l.stage(&rest, n); b != nil {
			// Record the batch before announcing it, or the peer's response could find the window empty.
			if err := l.window.push(b); err != nil {
				return err
			}

			// After an error, the batch stays with the window, which frees its slots when the link closes.
			if err := write(b.encode()); err != nil {
				return err
			}
			continue
		}

		// RDMA is unavailable for this batch. A descriptor without slots announces that the data follows over TCP.
		// It needs no length, because the receiver computes the same n.
		if err := write(new(batch).encode()); err != nil {
			return err
		}
		l.fabric.sent.tcp.Add(float64(n))
		if err := write(rest.take(n)...); err != nil {
			return err
		}
	}
}

// awaitSetup waits for the result of the peer's first probe. Without the wait, a short transfer on a new connection
// would end before RDMA was ready. After a timeout, no connection waits for quietTime, or a broken fabric would
// cost that timeout for each peer in turn.
func (l *link) awaitSetup() {
	if l.outbound.get() != (path{}) || time.Since(time.Unix(0, l.fabric.lastWait.Load())) < quietTime {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), setupTimeout)
	defer cancel()
	l.awaitPath(ctx, &l.outbound)
	if ctx.Err() != nil {
		l.fabric.lastWait.Store(time.Now().UnixNano())
	}
}

// stage copies up to n bytes to registered memory. It returns nil if they must go over TCP.
func (l *link) stage(body *cursor, n int) *batch {
	l.window.awaitRoom(l.ctx)
	local := l.fabric.state.get()

	// After our helper has restarted, the peer's last report is about the old region. It cannot read the new one
	// until it has probed that.
	if local.process == nil || local.process.Region.ID != l.outbound.get().Region {
		return nil
	}
	b := &batch{memory: local.memory, slots: local.memory.out.acquire(l.ctx, n)}
	if b.slots == nil {
		return nil
	}
	for _, slot := range b.slots {
		dst := b.memory.slice(slot, n-b.bytes)
		b.bytes += len(dst)
		for _, part := range body.take(len(dst)) {
			dst = dst[copy(dst, part):]

			// Checksum the caller's data rather than the copy, which other hosts on the fabric could overwrite.
			b.checksum = crc32.Update(b.checksum, castagnoli, part)
		}
	}
	return b
}

// resend sends b over TCP and releases it.
func (l *link) resend(b *batch) {
	defer b.release()
	var parts [][]byte
	for i, slot := range b.slots {
		parts = append(parts, b.memory.slice(slot, b.bytes-i*slotBytes))
	}
	l.fabric.sent.tcp.Add(float64(b.bytes))
	_ = l.side.Send([]byte{msgData}, parts...) // an error closes the side connection, which receive notices
}

// cursor is the unsent part of a body.
type cursor [][]byte

// take removes and returns the first n bytes.
func (c *cursor) take(n int) (parts [][]byte) {
	for n > 0 {
		first := (*c)[0]
		if len(first) > n {
			first, (*c)[0] = first[:n], first[n:]
		} else {
			*c = (*c)[1:]
		}
		parts = append(parts, first)
		n -= len(first)
	}
	return parts
}
