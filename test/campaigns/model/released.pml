/*
 * One file with one chunk, which a drain publishes, releases and stashes, while a mount fetches and changes it and
 * another reads it. docs/decisions/0057-released-files.md states the bounds and abstractions. Comments name the Go
 * functions that a step stands for.
 *
 * A read must return what the file held at some time during the call. It may fail only if the owner has removed the
 * only copy.
 */
#ifndef OPS
#define OPS 2 /* calls of the program, and fetches */
#endif
#ifndef FAULTS
#define FAULTS 1
#endif
#define OTHER 1 /* contents of another file with the same size and mtime; 0 stands for none */
#define EMPTY 2 /* those of writes are higher, and serve as data versions too */
#define FIRST 3

#define HOME 1   /* places at the destination: the file's path, */
#define STASHED 2 /* the work area, */
#define LOST 3   /* and lostVersion */
#define PLACE(s) ((s) & 3) /* of a stub, whose other bits are the random part of its version */

/* Safeguards. The environment variable REMOVE selects one to leave out. */
#define SAME_DATA 1       /* a release is only for the data version that was published */
#define NO_WRITER 2       /* and not while a writer may be ahead of that */
#define REFUSE_WRITE 3    /* a released file gets no write delegation */
#define DROP_STUB 4       /* a truncation to 0 drops the stub */
#define SAME_STUB 5       /* a redirection is a compare-and-swap */
#define AWAIT_FENCE 6     /* a fetch begins only after the chunks have been dropped */
#define FETCH_CHECK 7     /* it checks the stub after the data has come */
#define SYNC 8            /* it syncs before it ends */
#define LOST_SINCE 9      /* it is void if a target has lost power */
#define CURRENT_FETCH 10  /* or if it has been aborted */
#define NEW_GENERATION 11 /* its end begins a generation */
#define TOKEN 12          /* the head rejects obsolete writes */
#define GAP_RELEASED 13   /* a reader that finds a gap looks whether the file is released */
#define READ_AGAIN 14     /* if not, it reads the chunk again */
#define STAT_AGAIN 15     /* and starts over if the generation has changed meanwhile */
#define CHECK_DATA 16     /* data that came through a stub counts only if that is still current */
#define CHECK_ERROR 17    /* and so does an error */
#define NONCE 18          /* no two stubs are equal */
#define CHECK_COPY 19     /* the drain looks at a copy before a stub names it */
#define STASH 20          /* a copy is stashed before a commit replaces it */
#define STASH_OPEN 21     /* also that of a deleted file which is still open */
#define MARK_LOST 22      /* a stub whose copy is lost gives up the path too */
#define KEEP_STASHED 23   /* a successor keeps the stashed copies that stubs name */
#define RECOVER 24        /* it completes a commit before it releases */
#define LOCK 25           /* and fences earlier commands before it lists the stubs */

byte removed;
#define ON(safeguard) (removed != safeguard)
byte ops, faults;
byte truth = FIRST;
byte valid = 1 << FIRST; /* the contents that a read may return if it begins now; two during a truncation */
byte allowed;            /* those for the read in progress */
bool excused;            /* the owner has removed a copy that was, or was about to become, the only one */

/* Replicated metadata. */
byte gen, stub, dataVersion = FIRST, lock;
bool fence, fetching, lostSince, writer, moved, unlinked;

/* The head, and a duplicate of a fetch's write that is still in the network. */
byte chunk = FIRST, seen, late, lateGen;
bool unsynced;

/* The destination, with its commit record. The cache has room for one blob. */
byte copy[4], published = FIRST, record;
byte cacheKey, cached;

/* The drain's memory, its command in progress, and one whose sender has died or given up. */
mtype = { starting, locked, idle, staged, stashed, committing };
mtype phase = idle;
byte table, wanted, nonce;
typedef Command { byte stubFrom, stubTo, version, sender }
Command sent, delayed;
bool waiting;

inline change(contents) {
	truth = contents; valid = valid | 1 << truth; allowed = (allowed -> allowed | valid : 0)
}

inline discardChunks() { fetching = false; lostSince = false; gen++; fence = true }

inline store(contents, token) { /* mutateFenced */
	if
	:: token >= seen || !ON(TOKEN) -> seen = token; chunk = contents
	:: else
	fi
}

inline readStub(s, result) { /* ReadStub; a version cannot tell files apart */
	result = (cacheKey == s -> cached : copy[PLACE(s)]);
	if :: result -> cacheKey = s; cached = result :: else fi
}

inline clear(c) { c.stubFrom = 0; c.stubTo = 0; c.version = 0; c.sender = 0 }

inline apply(c) { /* applier.release and applier.redirect */
	if
	:: c.sender != lock && ON(LOCK)
	:: else ->
		if
		:: !c.stubFrom && !stub && !fence && !unlinked && dataVersion != EMPTY &&
			(c.version == dataVersion || !ON(SAME_DATA)) && (!writer || !ON(NO_WRITER)) ->
			stub = c.stubTo; discardChunks()
		:: c.stubFrom && (c.stubFrom == stub || !ON(SAME_STUB)) -> stub = c.stubTo
		:: else
		fi
	fi;
	clear(c)
}

proctype program() {
end:
	do
	:: d_step { /* acquireWrite and a write */
		ops < OPS && !fence && (!stub || !ON(REFUSE_WRITE)) ->
		ops++; writer = true; valid = 0; change(FIRST + ops); store(truth, gen)
	}
	:: d_step { writer -> writer = false; dataVersion = truth }
	:: d_step { /* applier.truncate, which returns after its fence */
		ops < OPS && !fence && !writer && truth != EMPTY ->
		ops++; change(EMPTY); dataVersion = EMPTY; stub = (ON(DROP_STUB) -> 0 : stub); discardChunks()
	}
	:: d_step { ops < OPS && !unlinked -> ops++; moved = !moved } /* an exchange with the other file */
	:: d_step { ops < OPS && !moved -> ops++; moved = true; unlinked = true } /* the reader keeps it open */
	od
}

proctype cluster() {
end:
	do
	:: d_step { sent.stubTo -> apply(sent) }
	:: d_step { delayed.stubTo -> apply(delayed) }
	:: d_step { /* fenceHeads and finishFence */
		fence -> fence = false; seen = gen; chunk = 0; unsynced = false; valid = 1 << truth
	}
	:: d_step { late -> store(late, lateGen); late = 0; lateGen = 0 }
	od
}

proctype fetch() { /* attemptFetch */
	byte token, s, got;
end:
	do
	:: d_step { /* beginFetch */
			ops < OPS && stub && (!fence || !ON(AWAIT_FENCE)) -> ops++; fetching = true; gen++; token = gen; s = stub
		};
		do /* fetchCopy.read */
		:: d_step { s -> readStub(s, got) };
			d_step {
				if
				:: ON(FETCH_CHECK) && (gen != token || stub != s) -> got = 0; s = (gen == token -> stub : 0)
				:: else -> s = 0
				fi
			}
		:: d_step { !s && !got -> token = 0; if :: fetching -> discardChunks() :: else fi }; /* AbortFetch */
			break
		:: d_step { !s && got -> store(got, token); unsynced = seen == token };
			if
			:: d_step { unsynced = unsynced && !ON(SYNC); got = 0 }
			:: d_step { faults < FAULTS && !late -> faults++; late = got; lateGen = token; unsynced = false; got = 0 }
			fi;
			d_step { /* endFetch */
				if
				:: fetching && lostSince && ON(LOST_SINCE) -> discardChunks()
				:: !fetching && ON(CURRENT_FETCH)
				:: else -> stub = 0; fetching = false; gen = gen + ON(NEW_GENERATION)
				fi;
				token = 0
			};
			break
		od;
		skip
	od
}

inline finish(contents) { assert(allowed >> contents & 1); allowed = 0 }

/* Each retry counts as a read of its own, which is stricter. */
proctype reader() { /* readWithinSize */
	byte s; /* the stub as last seen, however long ago */
	byte got, before;
	do
	:: d_step { s -> allowed = valid; readStub(s, got) }; /* readReleased */
		d_step {
			if
			:: got && (stub == s || !ON(CHECK_DATA)) -> finish(got)
			:: !got && (stub == s || !ON(CHECK_ERROR)) -> assert(excused)
			:: else
			fi;
			s = stub; got = 0; allowed = 0
		}
	:: d_step { !s && chunk -> allowed = valid; finish(chunk) }
	:: d_step { !s && !chunk -> allowed = valid }; /* readSparse */
		if
		:: d_step { stub && ON(GAP_RELEASED) -> s = stub; allowed = 0 }
		:: d_step { !stub && truth == EMPTY -> finish(EMPTY) }
		:: d_step { (!stub || !ON(GAP_RELEASED)) && truth != EMPTY -> before = gen };
			d_step { got = (ON(READ_AGAIN) -> chunk : 0) };
			d_step { /* a gap now counts as zeros or as a loss */
				if :: got || gen == before || !ON(STAT_AGAIN) -> finish(got) :: else fi;
				got = 0; before = 0; allowed = 0
			}
		fi
	od
}

inline send(from, place) { /* place.newStub */
	nonce = nonce + ON(NONCE);
	sent.stubFrom = from; sent.stubTo = 4 * nonce + place; sent.version = (from -> 0 : published); sent.sender = lock;
	waiting = true
}

#define AT(p) (phase == p && !waiting)
#define CURRENT (moved -> OTHER : truth)
/* FindHome and Dest.CheckFile */
#define HAS_HOME (published == dataVersion && (copy[HOME] || !ON(CHECK_COPY)))

proctype drain() {
end:
	do
	:: d_step { AT(starting) && (!record || !ON(RECOVER)) -> lock++; phase = locked } /* Stubs.Load */
	:: d_step {
		AT(locked) -> table = PLACE(stub); phase = idle; copy[STASHED] = (ON(KEEP_STASHED) -> copy[STASHED] : 0)
	}
	:: d_step { waiting && !sent.stubTo -> waiting = false; table = PLACE(stub) } /* concludeChange */
	:: d_step { /* Engine.Release; an attempt that is bound to fail is left out */
		(AT(idle) || AT(staged)) && HAS_HOME && !stub && !fence && !writer && !unlinked && truth != EMPTY ->
		send(0, HOME)
	}
	:: d_step { /* a snapshot, and the staging of what has changed */
		AT(idle) && !record && !writer && CURRENT != published -> wanted = CURRENT; phase = staged
	}
	:: d_step { /* protectStubs */
		AT(staged) -> phase = stashed;
		if
		:: table == HOME && stub && ON(STASH) && (!unlinked || ON(STASH_OPEN)) && (copy[HOME] || ON(MARK_LOST)) ->
			copy[STASHED] = copy[HOME]; send(stub, (copy[HOME] -> STASHED : LOST))
		:: else
		fi
	}
	:: d_step { AT(stashed) -> record = wanted; wanted = 0; phase = committing }
	:: d_step { record && copy[HOME] -> copy[HOME] = 0 } /* publish.Commit or a recovery takes the old file out */
	:: d_step {
		record && !copy[HOME] -> copy[HOME] = record; published = record; record = 0;
		phase = (phase == committing -> idle : phase)
	}
	:: d_step { AT(idle) && table > HOME && stub && HAS_HOME -> send(stub, HOME) } /* Unstash */
	:: d_step { AT(idle) && copy[STASHED] && (table != STASHED || !stub) -> copy[STASHED] = 0 } /* dropGarbage */
	od
}

proctype fault() {
end:
	do
	:: d_step { /* the drain is killed, or its command times out */
		faults < FAULTS && !delayed.stubTo -> faults++; phase = starting; table = 0; wanted = 0; waiting = false;
		delayed.stubFrom = sent.stubFrom; delayed.stubTo = sent.stubTo;
		delayed.version = sent.version; delayed.sender = sent.sender;
		clear(sent)
	}
	:: d_step { faults < FAULTS && fetching -> faults++; discardChunks() } /* abortFetches, for a paused mount */
	:: d_step { faults < FAULTS && unsynced -> faults++; unsynced = false; chunk = 0; lostSince = fetching } /* power */
	:: d_step { /* the owner removes the file */
		faults < FAULTS && copy[HOME] -> faults++; copy[HOME] = 0;
		excused = excused || PLACE(stub) == HOME || PLACE(sent.stubTo) == HOME || PLACE(delayed.stubTo) == HOME
	}
	od
}

init {
	atomic {
		removed = 0;
		c_code { if (getenv("REMOVE")) now.removed = atoi(getenv("REMOVE")); };
		copy[HOME] = FIRST;
		run program(); run cluster(); run fetch(); run reader(); run drain(); run fault()
	}
}
