package nameserver

import (
	"context"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"
	"go.uber.org/zap"
)

// ttl is how many seconds others may remember an answer, and that there is none.
const ttl = 5

// lookupTime bounds how long the hosts' names are looked up.
const lookupTime = 3 * time.Second

// Cluster is what the records are made of.
type Cluster struct {
	ID      string
	Self    string   // this node's name
	Leader  string   // "" while nobody leads
	Members []Member // that are healthy
}

// Member is a node that others can use.
type Member struct {
	ID       string
	Addr     string // HOST:PORT
	HTTPAddr string
	Store    bool // it keeps metrics
	Weight   int  // how much it holds beside the others
}

// records are all that there is to know. They do not change.
type records struct {
	origin string
	soa    *dns.SOA
	names  map[string]map[uint16][]dns.RR // by name and type; a name that only others stand below has no type
}

// newRecords returns the records of a cluster, nil for nil.
func newRecords(ctx context.Context, origin string, c *Cluster, log *zap.Logger) *records {
	if c == nil {
		return nil
	}
	r := &records{origin: origin, names: map[string]map[uint16][]dns.RR{}}
	self := label(c.Self) + ".nodes." + origin
	r.soa = &dns.SOA{
		Hdr: header(origin, dns.TypeSOA), Ns: self, Mbox: "hostmaster." + origin, Serial: uint32(time.Now().Unix()),
		Refresh: ttl, Retry: ttl, Expire: 60, Minttl: ttl,
	}
	r.add(r.soa)
	r.add(&dns.NS{Hdr: header(origin, dns.TypeNS), Ns: self}) // whether others serve the domain too is not known here
	for _, name := range []string{"_benchfs._tcp.", "nodes.", "leader.", "metrics."} {
		r.add(&dns.TXT{Hdr: header(name+origin, dns.TypeTXT), Txt: []string{"cluster=" + c.ID}})
	}
	hosts := lookUp(ctx, c.Members, log)
	for i, m := range c.Members {
		if len(hosts[i]) == 0 {
			continue
		}
		target := label(m.ID) + ".nodes." + origin
		r.addHost(target, hosts[i])
		r.add(&dns.TXT{Hdr: header(target, dns.TypeTXT), Txt: []string{"node=" + m.ID}})
		places := map[string]string{"_benchfs._tcp.": m.Addr, "nodes.": m.Addr}
		if m.ID == c.Leader {
			places["leader."] = m.Addr
		}
		if m.Store {
			places["metrics."] = m.HTTPAddr
		}
		for name, addr := range places {
			_, port, _ := net.SplitHostPort(addr) // a node has checked its own
			number, _ := strconv.ParseUint(port, 10, 16)
			r.add(&dns.SRV{Hdr: header(name+origin, dns.TypeSRV), Weight: uint16(min(max(m.Weight, 1), math.MaxUint16)), Port: uint16(number), Target: target})
			if !strings.HasPrefix(name, "_") {
				r.addHost(name+origin, hosts[i])
			}
		}
	}
	return r
}

func header(name string, kind uint16) dns.RR_Header {
	return dns.RR_Header{Name: name, Rrtype: kind, Class: dns.ClassINET, Ttl: ttl}
}

func (r *records) addHost(name string, addrs []netip.Addr) {
	for _, a := range addrs {
		if a.Is4() {
			r.add(&dns.A{Hdr: header(name, dns.TypeA), A: a.AsSlice()})
		} else {
			r.add(&dns.AAAA{Hdr: header(name, dns.TypeAAAA), AAAA: a.AsSlice()})
		}
	}
}

// add takes a record, unless it is there already, as the address of a machine with two nodes.
func (r *records) add(rr dns.RR) {
	h := rr.Header()
	for name := h.Name; name != r.origin; name = name[strings.IndexByte(name, '.')+1:] {
		if r.names[name] == nil {
			r.names[name] = map[uint16][]dns.RR{}
		}
	}
	if r.names[h.Name] == nil {
		r.names[h.Name] = map[uint16][]dns.RR{}
	}
	all := r.names[h.Name][h.Rrtype]
	if !slices.ContainsFunc(all, func(old dns.RR) bool { return dns.IsDuplicate(old, rr) }) {
		r.names[h.Name][h.Rrtype] = append(all, rr)
	}
}

// answer completes the reply to a question for a name of the domain.
func (r *records) answer(m *dns.Msg, name string, kind uint16) {
	types, exists := r.names[name]
	switch {
	case !exists:
		m.Rcode = dns.RcodeNameError
	case kind == dns.TypeANY && len(types) > 0: // as RFC 8482 wants it: little, so that nobody is flooded with it
		m.Answer = []dns.RR{&dns.HINFO{Hdr: header(name, dns.TypeHINFO), Cpu: "RFC8482"}}
	default:
		m.Answer = slices.Clone(types[kind])
	}
	if len(m.Answer) == 0 {
		m.Ns = []dns.RR{r.soa}
		return
	}
	// Whoever takes the first one shall not always meet the same node.
	rand.Shuffle(len(m.Answer), func(i, j int) { m.Answer[i], m.Answer[j] = m.Answer[j], m.Answer[i] })
	for _, rr := range m.Answer {
		target := ""
		switch rr := rr.(type) {
		case *dns.SRV:
			target = rr.Target
		case *dns.NS:
			target = rr.Ns
		}
		for _, kind := range []uint16{dns.TypeA, dns.TypeAAAA} {
			m.Extra = append(m.Extra, r.names[target][kind]...)
		}
	}
}

// lookUp returns the addresses of the members' hosts, in their order.
func lookUp(ctx context.Context, members []Member, log *zap.Logger) [][]netip.Addr {
	ctx, cancel := context.WithTimeout(ctx, lookupTime)
	defer cancel()
	all := make([][]netip.Addr, len(members))
	var wait sync.WaitGroup
	for i, m := range members {
		host, _, _ := net.SplitHostPort(m.Addr) // as above
		wait.Go(func() {
			found, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
			if err != nil {
				log.Warn("a node is missing in the DNS: its host has no address", zap.String("node", m.ID), zap.Error(err))
			}
			for _, a := range found {
				all[i] = append(all[i], a.Unmap().WithZone(""))
			}
		})
	}
	wait.Wait()
	return all
}
