package ucx

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/ucx/helper"
)

// The first byte of a frame on the side connection. Batches are settled in the order in which they were sent.
const (
	msgOffer   = 'o' // followed by an offer in JSON
	msgPath    = 'p' // followed by a path in JSON
	msgRelease = 'r' // the oldest batch was read
	msgResend  = 's' // the oldest batch could not be read
	msgData    = 'd' // the response to msgResend; the body is the batch
)

// offer announces a side's memory, whenever its helper starts or fails.
type offer struct {
	Region  *helper.Region
	Problem string // why Region is nil
}

// path says whether the receiver can read the sender's memory. It is zero until that is known.
type path struct {
	Region  uint64 // ID of the sender's region if the receiver can read it, and otherwise 0
	Device  string
	Problem string
}

// link is the [transport.Offload] of one connection.
type link struct {
	fabric *Fabric
	side   transport.Conn
	ctx    context.Context
	cancel context.CancelFunc

	remote            watched[offer] // the peer's latest offer
	inbound, outbound watched[path]  // whether we can read the peer's memory, and whether the peer can read ours
	failed            chan error     // reports a failed read to keepProbing

	window window
	resent chan []byte // passes the body of msgData to fetchOverTCP
}

// Offload implements the field of that name in [tcp.Config]. The result closes both connections if either fails.
func (f *Fabric) Offload(side transport.Conn, main io.Closer) transport.Offload {
	if f.cfg.MemoryBytes > 0 {
		f.start(f.cfg.MemoryBytes)
	}
	l := &link{fabric: f, side: side, failed: make(chan error, 1), resent: make(chan []byte, 1)}
	l.ctx, l.cancel = context.WithCancel(f.ctx)
	l.window.init(l.cancel)
	context.AfterFunc(l.ctx, func() {
		side.Close()
		l.window.close()

		// A peer closes both connections together, and we may notice that on the side connection first. Closing the
		// main one at once would discard its last replies.
		time.AfterFunc(readTimeout, func() { main.Close() })
	})
	go l.receive()
	go l.maintain()
	return l
}

// Close implements [transport.Offload].
func (l *link) Close() { l.cancel() }

// send sends a message. An error closes the side connection, which receive notices.
func (l *link) send(kind byte, message any) {
	head := []byte{kind}
	if message != nil {
		text, _ := json.Marshal(message) // cannot fail for these types
		head = append(head, text...)
	}
	_ = l.side.Send(head)
}

// receive handles the peer's messages. It never blocks on anything else, so neither do the peer's sends.
func (l *link) receive() {
	defer l.cancel()
	for {
		head, body, err := l.side.Recv(func(_ []byte, n int) ([]byte, error) {
			if n > batchBytes {
				return nil, transport.ErrTooLong
			}
			return make([]byte, n), nil
		})
		if err != nil || len(head) == 0 || !l.handle(head[0], head[1:], body) {
			return
		}
	}
}

// handle reports whether the message was valid.
func (l *link) handle(kind byte, text, body []byte) bool {
	switch kind {
	case msgOffer:
		return decodeInto(&l.remote, text)
	case msgPath:
		// The peer reports on its inbound path, which is our outbound one.
		return decodeInto(&l.outbound, text)
	case msgRelease, msgResend:
		b := l.window.pop()
		if b != nil && kind == msgResend {
			// Sending can block. If both sides did so on their receiving goroutines, neither would read again.
			go l.resend(b)
		} else if b != nil {
			// The bytes are counted only now, since until the response they might have had to go over TCP.
			l.fabric.sent.rdma.Add(float64(b.bytes))
			b.release()
		}
		return b != nil
	case msgData:
		// The reader requests one batch at a time, so a full channel means that the peer has sent one unasked.
		select {
		case l.resent <- body:
			return true
		default:
		}
	}
	return false
}

func decodeInto[T any](w *watched[T], text []byte) bool {
	var value T
	if json.Unmarshal(text, &value) != nil {
		return false
	}
	w.set(value)
	return true
}

// maintain keeps the peer informed of the local memory, and of whether its own can be read.
func (l *link) maintain() {
	var announced localState
	for l.ctx.Err() == nil {
		// Each round acts on one state of the two helpers. watch returns a value together with its channel, so no
		// change after this point is missed.
		local, localChanged := l.fabric.state.watch()
		remote, remoteChanged := l.remote.watch()

		// A client has no setting for RDMA. It starts its helper once a node offers memory.
		if remote.Region != nil {
			l.fabric.start(remote.Region.Bytes)
		}

		// Announce only changes. An offer starts a new round at the peer, so an offer in every round would never
		// end.
		if local != announced {
			o := offer{Problem: local.problem}
			announced = local
			if local.process != nil {
				o.Region = &local.process.Region
			}
			l.send(msgOffer, o)
		}

		// A restarted helper has a new region and no endpoints, so a change on either side ends the round and its
		// probes.
		ctx, cancel := context.WithCancel(l.ctx)
		go func() {
			defer cancel()
			select {
			case <-localChanged:
			case <-remoteChanged:
			case <-ctx.Done():
			}
		}()

		// With neither a region nor a problem, a helper is still starting. The path then stays unknown, and the
		// peer's first body waits for it. Reporting a problem ends that wait.
		if local.process != nil && remote.Region != nil {
			l.keepProbing(ctx, local.process, remote.Region)
		} else if problem := cmp.Or(local.problem, remote.Problem); problem != "" {
			l.setInbound(path{Problem: problem})
		}
		<-ctx.Done()
	}
}

// keepProbing opens the inbound path, and opens it again after each failure, until ctx ends.
func (l *link) keepProbing(ctx context.Context, p *helper.Process, region *helper.Region) {
	for retry := (retryDelays{}); ctx.Err() == nil; backoff.Sleep(ctx, retry.next()) {
		r := l.awaitProbe(ctx, probe(p, region))
		if ctx.Err() != nil {
			return
		} else if r.Error != "" {
			l.failInbound(errors.New(r.Error))
			continue
		}
		if l.inbound.get().Problem != "" {
			l.fabric.cfg.Log.Info("RDMA works again", zap.String("peer", l.side.RemoteAddr()))
		}

		// Discard the failure of a read from before the probe. It would close the path that has just been found to
		// work.
		select {
		case <-l.failed:
		default:
		}

		// From here on, real reads test the path, so there is no probe until one fails.
		l.setInbound(path{Region: region.ID, Device: r.Device})
		select {
		case err := <-l.failed:
			l.failInbound(err)
		case <-ctx.Done():
		}
	}
}

// awaitProbe returns the result of a probe. After probeTimeout it reports the path as failed but keeps waiting,
// because another probe would only queue behind this one.
func (l *link) awaitProbe(ctx context.Context, result <-chan helper.Reply) helper.Reply {
	for timeout := time.After(probeTimeout); ; {
		select {
		case r := <-result:
			return r
		case <-timeout:
			l.failInbound(errSilent)
		case <-ctx.Done():
			return helper.Reply{}
		}
	}
}

func (l *link) failInbound(err error) {
	if l.inbound.get().Problem == "" {
		l.fabric.cfg.Log.Warn("RDMA read failed; using TCP", zap.String("peer", l.side.RemoteAddr()), zap.Error(err))
	}
	l.setInbound(path{Problem: err.Error()})
	periodic.Wake(l.fabric.suspect)
}

func (l *link) setInbound(p path) {
	l.inbound.set(p)
	l.send(msgPath, p)
}

// awaitPath returns a path once it is known, or else one with a problem.
func (l *link) awaitPath(ctx context.Context, w *watched[path]) path {
	for {
		p, changed := w.watch()
		if p != (path{}) {
			return p
		}
		select {
		case <-changed:
		case <-l.ctx.Done():
			return path{Problem: transport.ErrClosed.Error()}
		case <-ctx.Done():
			return path{Problem: "RDMA has not answered yet, and takes over when it does; if 'benchfs doctor' " +
				"keeps saying so, test the fabric with ucx_perftest"}
		}
	}
}
