package kcache

import "maps"

// wakeUps tells by when the timeouts of a directory's dentries have begun. The kernel begins one when the calling
// thread wakes up, which can take expirySlack on an overloaded host. But a thread that makes another request has woken
// up, so that allowance is needed only for each thread's last response. With the allowance for all responses, another
// host would have to wait a second before it could take over a tree that has just been built.
type wakeUps struct {
	last     map[uint32]dentryResponse // by thread
	finished map[uint64]instant        // by directory, when all other responses have been applied
}

type dentryResponse struct {
	dir      uint64
	deadline instant // by which it is assumed to be applied
}

func newWakeUps() wakeUps {
	return wakeUps{last: map[uint32]dentryResponse{}, finished: map[uint64]instant{}}
}

// record notes that a thread is being given a dentry in dir.
func (w *wakeUps) record(tid uint32, dir uint64, now instant) {
	deadline := now + expirySlack
	if tid == unknownThread {
		w.finished[dir] = deadline
		return
	}
	if earlier, ok := w.last[tid]; ok {
		w.finished[earlier.dir] = max(w.finished[earlier.dir], min(now, earlier.deadline))
	}
	w.last[tid] = dentryResponse{dir, deadline}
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
	maps.DeleteFunc(w.last, func(_ uint32, r dentryResponse) bool { return r.deadline < oldest })
	maps.DeleteFunc(w.finished, func(_ uint64, at instant) bool { return at < oldest })
}
