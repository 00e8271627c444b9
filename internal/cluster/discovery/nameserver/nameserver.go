// Package nameserver answers for a domain of the cluster's own by DNS: where its healthy nodes, its leader and its metrics are. It knows nothing
// else, asks nobody for others, and hands its zone to no one.
package nameserver

import (
	"context"
	"errors"
	"fmt"
	"net"
	"reflect"
	"strings"
	"sync/atomic"
	"time"

	"github.com/miekg/dns"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

const (
	refresh = time.Second      // how often the cluster is looked at
	renew   = 30 * time.Second // how often hosts' names are looked up again
	// maxUDP is the most that is sent in one datagram, so that none is cut up on its way.
	maxUDP = 1232
)

// Config configures a Server. All fields are needed.
type Config struct {
	Addr       string // to listen on, by UDP and TCP
	Domain     string
	MaxConns   int             // by TCP
	Cluster    func() *Cluster // as this node knows it; nil while it is no member
	Zones      *zones.Set
	Registerer prometheus.Registerer
	Log        *zap.Logger
}

// Server is an authoritative name server.
type Server struct {
	cfg     Config
	origin  string
	tcp     net.Listener
	udp     net.PacketConn
	records atomic.Pointer[records] // nil while there is nothing to answer with
	stats   *stats
}

// Open takes the ports. [Server.Run] serves.
func Open(ctx context.Context, cfg Config) (*Server, error) {
	s := &Server{cfg: cfg, origin: dns.CanonicalName(cfg.Domain), stats: newStats(cfg)}
	var err error
	for range 10 {
		if s.tcp, err = (&net.ListenConfig{}).Listen(ctx, "tcp", cfg.Addr); err != nil {
			return nil, err
		}
		// With port 0 this is one that was free, but maybe by TCP only.
		if s.udp, err = (&net.ListenConfig{}).ListenPacket(ctx, "udp", s.tcp.Addr().String()); err == nil {
			return s, nil
		}
		err = errors.Join(err, s.tcp.Close())
	}
	return nil, err
}

// Addr returns where the server listens.
func (s *Server) Addr() string { return s.tcp.Addr().String() }

// Close gives the ports back. Run has done so too.
func (s *Server) Close() error {
	err := errors.Join(s.tcp.Close(), s.udp.Close())
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// Run answers until ctx ends.
func (s *Server) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, server := range []*dns.Server{{Listener: s.cfg.Zones.Listen(s.tcp, zoneName, s.cfg.MaxConns)}, {PacketConn: s.udp}} {
		server.Handler, server.MsgAcceptFunc = s, s.accept
		g.Go(func() error {
			if err := server.ActivateAndServe(); err != nil && ctx.Err() == nil {
				return fmt.Errorf("answer by DNS: %w", err)
			}
			return nil
		})
	}
	g.Go(func() error {
		s.follow(ctx)
		return s.Close() // which ends the servers
	})
	return g.Wait()
}

// follow keeps the records as the cluster is.
func (s *Server) follow(ctx context.Context) {
	tick := time.NewTicker(refresh)
	defer tick.Stop()
	var last *Cluster
	var built time.Time
	for {
		now := s.cfg.Cluster()
		if !reflect.DeepEqual(now, last) || time.Since(built) > renew {
			last, built = now, time.Now()
			s.records.Store(newRecords(ctx, s.origin, now, s.cfg.Log))
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			s.stats.tick()
		}
	}
}

// accept turns away what is no question, as the library does, and counts it.
func (s *Server) accept(h dns.Header) dns.MsgAcceptAction {
	action := dns.DefaultMsgAcceptFunc(h)
	switch action {
	case dns.MsgReject:
		s.stats.answered("none", dns.RcodeFormatError)
	case dns.MsgRejectNotImplemented:
		s.stats.answered("none", dns.RcodeNotImplemented)
	}
	return action
}

// ServeDNS implements [dns.Handler].
func (s *Server) ServeDNS(w dns.ResponseWriter, r *dns.Msg) {
	if len(r.Question) != 1 { // though its header says so
		s.stats.answered("none", dns.RcodeFormatError)
		_ = w.WriteMsg(new(dns.Msg).SetRcodeFormatError(r)) // the asker is gone when this fails
		return
	}
	begun := time.Now()
	m := s.answer(r)
	limit := dns.MaxMsgSize
	if _, ok := w.RemoteAddr().(*net.UDPAddr); ok {
		limit = dns.MinMsgSize
		if opt := r.IsEdns0(); opt != nil {
			limit = min(max(limit, int(opt.UDPSize())), maxUDP)
		}
	}
	fit(m, limit)
	b, err := m.Pack()
	if err != nil {
		s.cfg.Log.Error("DNS answer not written", zap.Error(err))
		return
	}
	n, _ := w.Write(b) // the asker asks again when this fails
	s.stats.count(w, r, m.Rcode, zones.Request{In: int64(r.Len()), Out: int64(n), Elapsed: time.Since(begun)})
}

// fit makes an answer small enough: first it goes without what nobody has asked for, then it says that there is more by TCP.
func fit(m *dns.Msg, limit int) {
	m.Compress = true
	if m.Len() > limit {
		opt := m.IsEdns0()
		m.Extra = nil
		if opt != nil {
			m.Extra = []dns.RR{opt}
		}
	}
	m.Truncate(limit)
}

// answer returns the reply to a message with one question.
func (s *Server) answer(r *dns.Msg) *dns.Msg {
	m := new(dns.Msg).SetReply(r)
	q := r.Question[0]
	name := dns.CanonicalName(q.Name)
	if opt := r.IsEdns0(); opt != nil {
		m.SetEdns0(maxUDP, false)
		if opt.Version() != 0 {
			m.Rcode = dns.RcodeBadVers
			return m
		}
	}
	known := s.records.Load()
	switch {
	case r.Opcode != dns.OpcodeQuery:
		m.Rcode = dns.RcodeNotImplemented
	case !dns.IsSubDomain(s.origin, name), q.Qclass != dns.ClassINET, q.Qtype == dns.TypeAXFR, q.Qtype == dns.TypeIXFR:
		m.Rcode = dns.RcodeRefused
	case known == nil:
		m.Rcode = dns.RcodeServerFailure // the resolver asks another node
	default:
		m.Authoritative = true
		if known.answer(m, name, q.Qtype); len(m.Answer) > 0 {
			s.stats.hits.Add(1)
		}
	}
	return m
}

// label returns a node's name as one label of a domain name.
func label(id string) string {
	return strings.ToLower(strings.ReplaceAll(id[:min(len(id), 63)], ".", "-"))
}
