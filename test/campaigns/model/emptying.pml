/*
 * An open with O_TRUNC whose fence is deferred. docs/decisions/0076-truncate-with-one-commit.md states the bounds and
 * abstractions. Comments name the Go functions that a step stands for.
 *
 * The file has one chunk of two cells, which both hold old data. The open begins generation 1, and a revocation begins
 * generation 2.
 */
#ifndef OPS
#define OPS 2 /* concurrent writes, one for each cell */
#endif
#ifndef FAULTS
#define FAULTS 2
#endif

/* Safeguards. The environment variable REMOVE selects one to leave out. */
#define WRITE_EMPTIES 1    /* a write first empties a chunk of an earlier generation */
#define LOOK_AGAIN 2       /* a request that has seen old data looks again under the chunk's lock */
#define FENCE_KEEPS_NEW 3  /* a fence empties only a chunk of an earlier generation */
#define FENCE_FLUSH 4      /* a fence is finished only after a flush */
#define RECOVER_DEFERRED 5 /* a revocation turns a deferred fence into a size recovery */
#define RECOVERY_EMPTIES 6 /* that recovery still discards the old data */
#define READER_CHECK 7     /* the open waits for the fence if another client has the file open */
#define EXTEND_WAIT 8      /* the file gets no hole until a write is stored or the fence is finished */

byte removed;
#define ON(safeguard) (removed != safeguard)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define OLD 1
#define NEW 2
byte faults;

/* Replicated metadata, after the open's commit. */
byte size, gen = 1;
bool pending = true, recover;
#define DEFERRED (pending && gen == 1)

/* The target. disk is what a power failure leaves of chunk. */
typedef Chunk { byte cell[2], gen }
Chunk chunk, disk;
byte floor, running; /* the highest generation that a request has had, and the requests of generation 1 in progress */
bool locked;
#define LENGTH (chunk.cell[1] -> 2 : (chunk.cell[0] -> 1 : 0))
#define HAS_OLD_DATA (LENGTH > 0 && chunk.gen != 1)

/* The clients. The reader has had the file open since before the truncation, and remembers the old size. */
bool returned, hasReader;
byte knownSize; /* of the writer */

/* The specification, which the protocol never reads. */
bool acked[2], powerLost;

inline copy(to, from) { to.cell[0] = from.cell[0]; to.cell[1] = from.cell[1]; to.gen = from.gen }

inline emptyChunk() {
	assert(!acked[0] && !acked[1]);
	chunk.cell[0] = 0; chunk.cell[1] = 0
}

/* target.emptyIfOld */
inline emptyIfOld() {
	if
	:: HAS_OLD_DATA ->
		atomic { !locked -> locked = true }
		if
		:: HAS_OLD_DATA || !ON(LOOK_AGAIN) -> d_step { emptyChunk() }
		:: else
		fi;
		locked = false
	:: else
	fi
}

/* leader.finishOrDeferFence */
proctype open() {
end:
	!pending || DEFERRED && (!hasReader || !ON(READER_CHECK)) -> returned = true
}

/* Server.mutateFenced, and mutation.record */
proctype write(byte i) {
end:
	atomic { returned && floor <= 1 -> floor = 1; running++ }
	if :: ON(WRITE_EMPTIES) -> emptyIfOld() :: else fi;
	d_step { chunk.cell[i] = NEW; chunk.gen = 1; acked[i] = true; knownSize = MAX(knownSize, i + 1); running-- }
}

/* The writer's calls that do not reach the target, and the reads of both clients. */
proctype client() {
end:
	do
	:: d_step { gen == 1 && knownSize > size -> size = knownSize } /* applier.applyWriteReport */
	:: d_step { /* an extension, or a buffered write past the end; see Delegation.MayHaveOldData */
		returned && gen == 1 && knownSize < 2 && (knownSize > 0 || !pending || !ON(EXTEND_WAIT)) ->
		knownSize = 2; size = 2
	}
	:: d_step { /* a read after a power failure waits for the verification */
		returned && !(pending && powerLost) && (hasReader || knownSize > 0) ->
		assert(chunk.cell[0] != OLD && chunk.cell[1] != OLD)
	}
	:: d_step {
		!pending ->
		assert(chunk.cell[0] != OLD && chunk.cell[1] != OLD);
		assert(gen == 1 || (!acked[0] || size > 0) && (!acked[1] || size > 1))
	}
	od
}

/* fileData.finishFence and Server.fenceFile. A deposed leader may run this at any later time. */
proctype fence(byte g) {
	byte found;
end:
	atomic { g <= gen && floor <= g && (g == 1 || running == 0) -> floor = g; running = running + (g == 1) }
	if
	:: g == 2 && !ON(RECOVERY_EMPTIES) && recover
	:: g == 1 && !ON(FENCE_KEEPS_NEW) || g == 2 && !recover -> d_step { emptyChunk() }
	:: else -> emptyIfOld()
	fi;
	d_step {
		found = LENGTH;
		running = running - (g == 1);
		if :: ON(FENCE_FLUSH) -> copy(disk, chunk) :: else fi
	}
	d_step { /* applier.finishFence */
		if
		:: pending && g == gen -> size = (recover -> MAX(size, found) : size); pending = false
		:: else
		fi;
		found = 0
	}
}

/* applier.revokeGrants */
inline revokeGrant() { recover = !DEFERRED || ON(RECOVER_DEFERRED); pending = true; gen = 2 }

proctype fault() {
end:
	do
	:: d_step { faults < FAULTS && gen == 1 -> faults++; revokeGrant() }
	:: d_step { /* a power failure; the writes that it loses are reported as lost */
		faults < FAULTS && gen == 1 && running == 0 -> faults++;
		copy(chunk, disk); powerLost = true; floor = 2;
		acked[0] = acked[0] && chunk.cell[0] == NEW; acked[1] = acked[1] && chunk.cell[1] == NEW;
		if :: pending -> revokeGrant() :: else -> assert(!HAS_OLD_DATA); revokeGrant() fi
	}
	:: d_step { faults < FAULTS -> faults++; copy(disk, chunk) } /* a background flush */
	od
}

init {
	byte i;
	atomic {
		assert(OPS <= 2);
		removed = 0;
		c_code { if (getenv("REMOVE")) now.removed = atoi(getenv("REMOVE")); };
		chunk.cell[0] = OLD; chunk.cell[1] = OLD; copy(disk, chunk);
		if :: hasReader = true :: skip fi;
		run open(); run client(); run fault(); run fence(1); run fence(1); run fence(2);
		for (i : 0 .. OPS - 1) { run write(i) }
	}
}
