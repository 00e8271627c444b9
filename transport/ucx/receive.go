package ucx

import (
	"errors"
	"fmt"
	"hash/crc32"
	"time"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/ucx/helper"
)

// ReadBody implements [transport.Offload].
func (l *link) ReadBody(read transport.PieceReader, dst []byte, n int) error {
	// The sender chooses between RDMA and TCP for each batch, so the fabric may fail or recover within a body.
	descriptor := make([]byte, descriptorBytes)
	for n > 0 {
		if err := read(descriptor, descriptorBytes); err != nil {
			return err
		}
		b, err := decodeBatch(descriptor, n)
		if err != nil {
			return err
		}
		var part []byte
		n -= b.bytes
		if dst != nil {
			part = dst[:b.bytes]
			dst = dst[b.bytes:]
		}

		// The sender holds a batch's slots until we respond, and matches responses to batches by their order. Each
		// batch with slots therefore gets exactly one, even if the body is discarded.
		switch {
		case b.slots == nil:
			// The sender has chosen TCP, and the data follows the descriptor.
			l.fabric.received.tcp.Add(float64(b.bytes))
			err = read(part, b.bytes)
		case part == nil || l.fetch(b, part):
			l.fabric.received.rdma.Add(float64(len(part)))
			l.send(msgRelease, nil)
		default:
			// The read has failed. The main connection already has later descriptors queued, so the data must come
			// over the side connection.
			l.fabric.received.tcp.Add(float64(b.bytes))
			err = l.fetchOverTCP(b, part)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

var errChecksum = errors.New("checksum mismatch in RDMA data")

// fetch reports whether it could read b into dst by RDMA.
func (l *link) fetch(b batch, dst []byte) bool {
	local := l.fabric.state.get()
	region := l.inbound.get().Region
	if local.process == nil || region == 0 {
		return false
	}

	// The device can write only to registered memory, so the data passes through our own slots. We may get fewer
	// than the batch has, and then take several rounds.
	var err error
	var checksum uint32
	for from := b.slots; len(from) > 0 && err == nil; {
		to := local.memory.in.acquire(l.ctx, len(dst))
		if to == nil {
			// A lack of slots says nothing about this path, so it is not reported as failed. The whole batch is
			// sent again, which overwrites what earlier rounds have copied.
			return false
		}

		// Start all reads before waiting for any, so that they overlap with each other and with the copying.
		results := make([]<-chan helper.Reply, len(to))
		for i := range to {
			results[i] = local.process.Read(helper.Request{
				Region: region, From: from[i] * slotBytes, To: to[i] * slotBytes,
				Bytes: min(len(dst)-i*slotBytes, slotBytes),
			})
		}

		// After an error, the loop continues without waiting, only to give back each slot.
		for i, slot := range to {
			ended := false
			if err == nil {
				ended, err = l.awaitRead(results[i])
			}
			if err == nil {
				// Checksum our private copy, since the fabric could still change the slot.
				n := copy(dst, local.memory.slice(slot, len(dst)))
				checksum = crc32.Update(checksum, castagnoli, dst[:n])
				dst = dst[n:]
			}
			if ended {
				local.memory.in.release(slot)
			} else {
				// A read cannot be canceled. If the slot were reused now, late data would overwrite that of its
				// next user. The result does arrive, at the latest when the helper is killed.
				go func() {
					<-results[i]
					local.memory.in.release(slot)
				}()
			}
		}
		from = from[len(to):]
	}

	// A read can succeed and still return other data, for example if the sender has closed and reused its slots.
	// The expected checksum has come over the authenticated connection.
	if err == nil && checksum != b.checksum {
		err = errChecksum
	}

	// Have keepProbing close the path, so that the following batches do not each wait for a timeout.
	if err != nil && l.ctx.Err() == nil {
		select {
		case l.failed <- err:
		default:
		}
	}
	return err == nil
}

func (l *link) awaitRead(result <-chan helper.Reply) (ended bool, _ error) {
	select {
	case r := <-result:
		if r.Error != "" {
			return true, errors.New(r.Error)
		}
		return true, nil
	case <-time.After(readTimeout):
		return false, fmt.Errorf("no data for %v", readTimeout)
	case <-l.ctx.Done():
		return false, transport.ErrClosed
	}
}

func (l *link) fetchOverTCP(b batch, dst []byte) error {
	l.send(msgResend, nil)
	select {
	case data := <-l.resent:
		if len(data) != len(dst) || crc32.Checksum(data, castagnoli) != b.checksum {
			return fmt.Errorf("%w: %w", transport.ErrProtocol, errChecksum)
		}
		copy(dst, data)
		return nil
	case <-time.After(stallTimeout):
		return transport.ErrTimeout
	case <-l.ctx.Done():
		return transport.ErrClosed
	}
}
