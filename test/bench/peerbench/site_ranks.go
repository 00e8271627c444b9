package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"time"

	"github.com/benchfs/benchfs/test/support/rpccount"
)

// The ranks are processes that last as long as their site, so no row pays for their start. Each has a socket to the
// benchmark, on which it gets an order twice: to prepare it, and then to run it.
type (
	order struct {
		Task task
		Rank int
		Run  bool
	}
	reply struct {
		Tally     tally
		RPCs      map[string]float64
		RaftIndex float64
		Error     string
	}
)

// serveRank is the main function of a rank.
func serveRank(socket string) error {
	conn, err := net.Dial("unix", socket)
	if err != nil {
		return err
	}
	defer conn.Close()
	orders := json.NewDecoder(conn)
	findJob := sync.OnceValues(rpccount.FindJob)
	var prepared *rank
	for {
		var o order
		if err := orders.Decode(&o); err != nil {
			return err
		}
		var result reply
		switch {
		case o.Task.Op == opCountRPCs:
			var job rpccount.Job
			job, err = findJob()
			if err == nil {
				result.RPCs, result.RaftIndex, err = job.ScrapeWithRaftIndex()
			}
		case o.Run:
			result.Tally, err = prepared.run()
			err = errors.Join(err, prepared.close())
		default:
			prepared, err = newRank(o.Task, o.Rank, os.Getenv("A"))
		}
		if err != nil {
			result.Error = err.Error()
		}
		if err := json.NewEncoder(conn).Encode(result); err != nil {
			return err
		}
	}
}

// startRanks starts the ranks of a host. They end with the site.
func (s *site) startRanks(host int) error {
	socket := fmt.Sprintf("%s/ranks%d", s.Home, host)
	listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket})
	if err != nil {
		return err
	}
	defer listener.Close()
	if err := errors.Join(os.Chmod(socket, 0o666), listener.SetDeadline(time.Now().Add(time.Minute))); err != nil {
		return err
	}
	count := 1 // to read the counters
	for _, st := range s.workload.steps {
		if st.task != nil && s.needs(st) {
			count = max(count, st.task.Ranks)
		}
	}
	// The signals with which Go preempts goroutines would interrupt FUSE requests.
	const script = `for _ in {1..%d}; do GODEBUG=asyncpreemptoff=1 ./peerbench rank %q >>log 2>&1 & done`
	if _, err := s.runOn(host, fmt.Sprintf(script, count, socket), time.Minute); err != nil {
		return err
	}
	for range count {
		conn, err := listener.Accept()
		if err != nil {
			return err
		}
		s.ranks[host] = append(s.ranks[host], conn)
	}
	return nil
}

// callRanks sends an order to all ranks of a task, and waits for their replies.
func (s *site) callRanks(t task, run bool) ([]reply, error) {
	replies := make([]reply, t.countRanks())
	return replies, inParallel(len(replies), func(rank int) error {
		conn := s.ranks[t.Hosts[rank/t.Ranks]][rank%t.Ranks]
		err := conn.SetDeadline(time.Now().Add(s.timeout))
		err = errors.Join(err, json.NewEncoder(conn).Encode(order{t, rank, run}))
		if err == nil {
			err = json.NewDecoder(conn).Decode(&replies[rank])
		}
		if err != nil {
			_ = conn.Close() // or a late reply would be taken for that of the next order
			return fmt.Errorf("call rank %d: %w", rank, err)
		}
		if text := replies[rank].Error; text != "" {
			return fmt.Errorf("rank %d: %s", rank, text)
		}
		return nil
	})
}

// runTask measures the time from the order to run until the last rank has closed its files.
func (s *site) runTask(st step) (sample, error) {
	t := *st.task
	if _, err := s.callRanks(t, false); err != nil {
		return sample{}, err
	}
	var replies []reply
	result, err := s.measure(s, st, func() (err error) {
		replies, err = s.callRanks(t, true)
		return err
	})
	if err != nil {
		return sample{}, err
	}
	var sum tally
	for _, r := range replies {
		sum.add(r.Tally)
	}
	result.Ops, result.Bytes = t.countWork()
	result.RankCPUSeconds = sum.CPUSeconds
	result.Seed = s.workload.seed
	if st.checkSent != nil && isBenchFS(s.system.name) {
		err = st.checkSent(int(result.SentBytes))
	}
	return result, errors.Join(err, t.checkTally(sum))
}
