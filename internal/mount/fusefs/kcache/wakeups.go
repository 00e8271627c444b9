package kcache

import "maps"

// wakeUps tells by when the timeouts of a directory's dentries have begun. The kernel begins one when the calling
// thread wakes up, which can take expirySlack on an overloaded host. But a thread that has made another lookup,
// or has exited, has woken up. So that allowance is needed only for the last response of each living thread. With the
// allowance for all responses, another host would wait a second to take over a tree that has just been built. Recalls
// of single files use the same proof; see dentry.findEndLocked.
type wakeUps struct {
	last     map[uint32]*dentryResponse // by thread
	finished map[uint64]instant         // by directory, when all other responses have been applied
}

// dentryResponse is a response with one or more dentries.
type dentryResponse struct {
	request  Request
	dir      uint64
	deadline instant // by which it is assumed or known to be applied
}

// maxDelay bounds how long after their loans the timeouts of the response's dentries begin. It counts from the start
// of the request, which precedes all of those loans.
func (r *dentryResponse) maxDelay() instant { return r.deadline - r.request.began }

func newWakeUps() wakeUps {
	return wakeUps{last: map[uint32]*dentryResponse{}, finished: map[uint64]instant{}}
}

// record notes that a request is being given a dentry in dir. It returns the response, whose deadline may drop later,
// or nil if the thread is unknown.
func (w *wakeUps) record(r Request, dir uint64, now instant) *dentryResponse {
	deadline := now + expirySlack
	if r.tid == unknownThread {
		w.finished[dir] = deadline
		return nil
	}

	// A listing has many dentries, and its thread has applied none of the earlier ones yet.
	response := w.last[r.tid]
	if response == nil || response.request != r || response.dir != dir {
		w.finish(r.tid, now)
		response = &dentryResponse{request: r, dir: dir}
		w.last[r.tid] = response
	}
	response.deadline = deadline
	return response
}

// finish notes that a thread has applied its last response, if it has had any.
func (w *wakeUps) finish(tid uint32, now instant) {
	if r, ok := w.last[tid]; ok {
		r.deadline = min(now, r.deadline)
		w.finished[r.dir] = max(w.finished[r.dir], r.deadline)
		delete(w.last, tid)
	}
}

// listThreads returns the threads that may have yet to apply a response in dir.
func (w *wakeUps) listThreads(dir uint64) (tids []uint32) {
	for tid, r := range w.last {
		if r.dir == dir {
			tids = append(tids, tid)
		}
	}
	return tids
}

// findLatest returns the latest time at which the timeout of a dentry in dir may begin, or 0 if all have long ended.
func (w *wakeUps) findLatest(dir uint64) instant {
	latest := w.finished[dir]
	for _, r := range w.last {
		if r.dir == dir {
			latest = max(latest, r.deadline)
		}
	}
	return latest
}

// prune drops the records of dentries that have expired.
func (w *wakeUps) prune(now instant) {
	oldest := now - dentryTimeout - maxJiffy
	maps.DeleteFunc(w.last, func(_ uint32, r *dentryResponse) bool { return r.deadline < oldest })
	maps.DeleteFunc(w.finished, func(_ uint64, at instant) bool { return at < oldest })
}
