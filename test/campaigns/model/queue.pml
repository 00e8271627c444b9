/*
 * Recall and forced revocation of a directory delegation whose holder has a queue of acknowledged
 * operations. Comments name the Go functions that a step stands for.
 *
 * The holder has created one file in the directory, and that create is committed. It also holds a
 * second directory, which the other client never uses. The other client's calls are synchronous.
 * Names, locks and data are searched separately, each together with the queue and the faults.
 *
 * A paused or crashed holder is a process that is not scheduled. Two things are assumed: the leader
 * revokes only after the holder's lease has lapsed (capabilities.pml), and a fence stops all earlier
 * requests (delegation.pml). Write buffers and the holder's next session are left out.
 */
#ifndef OPS
#define OPS 5 /* calls by the holder */
#endif
#ifndef FAULTS
#define FAULTS 2
#endif

/* Safeguards. The environment variable REMOVE selects one to leave out. */
#define RECALL 1           /* another client waits for the return of the delegation */
#define RETURN_IN_ORDER 2  /* the return follows the queued operations */
#define LATE_UNLINK 3      /* a late unlink removes only the file that it was meant for */
#define LATE_SETATTR 4     /* a late change of attributes does not undo a newer one */
#define LOCK_PRIVATE 5     /* only the lock of a private file is queued */
#define LOCK_DISTURBS 6    /* another client's lock deletes a revoked delegation */
#define LATE_LOCK 7        /* a late lock needs the delegation, even if the lock is free */
#define LOCK_AFTER_MOVE 8  /* a late move to another directory does not make a late lock valid */
#define REFUSAL_ENDS 9     /* a refused lock ends the session */
#define CONFIRM_WRITE 10   /* queued locks are committed before a write to a file that is not private */
#define CONFIRM_READ 11    /* and after a read, if the locked file is no longer private */
#define OPEN_FENCES 12     /* another client cannot use a private file without stopping its writer */
#define EMPTY_REPORTED 13  /* a file is not emptied after a report, even one in flight */
#define EMPTY_EXTENDED 14  /* nor after a queued extension */
#define EMPTY_READERS 15   /* nor while a local reader knows its size */
#define EMPTY_ONE_CHUNK 16 /* nor if that takes several requests */
#define SHRINK_FIRST 17    /* the size shrinks before the chunk does */
#define EMPTY_TOKEN 18     /* a fence stops the request that empties the chunk */
#define EMPTY_ABORT 19     /* if that request fails, the file is fenced */
#define EXTEND_ONLY 20     /* a late extension does not cut what size recovery has found */

byte removed;
#define ON(safeguard) (removed != safeguard)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
byte ops, faults;

mtype = { Held, Revoked, Gone, Create, Unlink, SetAttr, Move, Lock, Unlock, Extend, Report, Return }
#define HOLDER 1
#define OTHER 2

/* Replicated metadata. entry and mode say which client has set them. */
mtype delegation = Held;
byte entry = HOLDER, mode, lockOwner, size;
bool moved, fenced, ended;

/* The holder. With usable, it has the delegation and a lease, so its file is private. */
chan queue = [2 * OPS + 1] of { mtype, byte };
bool usable = true, returned, cachedEntry = true, cachedMoved, locked, extended, unreported;
byte queuedLocks, written, reported, readerSize;

/* The targets and the network. The file has two chunks. */
bool chunk[2], privateWriteSent, emptySent;
#define DATA_END (chunk[1] -> 2 : chunk[0])

/* The specification, which the protocol never reads. */
bool forced;      /* the delegation was revoked, so operations may be late or lost */
bool overtaken;   /* the other client has got the lock since the holder's program did */
bool otherOpened; /* the other client has used the private file */
byte ackedOps;    /* acknowledged metadata operations that are still queued */

/* A byte below a size that any reader can know is data, unless the program has made a hole. */
#define IS_BACKED(n) ((n < 1 || chunk[0] || extended) && (n < 2 || chunk[1]))

#define MAY_CALL (ops < OPS && !ended)
#define MAY_ACCESS (delegation != Held || !ON(RECALL))

/* applier.disturbDelegation */
inline disturb() { delegation = (delegation == Revoked -> Gone : delegation) }

/* Cache.Apply and Delegations.Predict */
inline acknowledge(kind) {
	ops++;
	ackedOps++;
	queue!kind, 0
}

/* applier.revokeGrants and applier.finishFence */
inline recoverSize() {
	size = (fenced -> size : MAX(size, DATA_END));
	fenced = true
}

proctype names() {
end:
	do
	:: d_step { MAY_CALL && usable && cachedEntry -> acknowledge(SetAttr) }
	:: d_step {
		MAY_CALL && usable ->
		acknowledge((cachedEntry -> Unlink : Create));
		cachedEntry = !cachedEntry
	}
	:: atomic { /* the other client */
		MAY_ACCESS ->
		assert(ackedOps == 0 || forced || ended);
		if
		:: entry = OTHER
		:: entry = 0
		:: entry -> mode = OTHER
		fi;
		disturb()
	}
	od
}

proctype locks() {
end:
	do
	:: d_step { /* Table.tryQueue */
		MAY_CALL && !locked && (usable || !ON(LOCK_PRIVATE)) ->
		assert(lockOwner != OTHER);
		ops++;
		locked = true;
		queuedLocks++;
		queue!Lock, 0
	}
	:: d_step {
		MAY_CALL && locked && !privateWriteSent ->
		ops++;
		locked = false;
		queue!Unlock, 0
	}
	:: d_step { /* transaction.storeInode: the file stays private in the second directory */
		MAY_CALL && usable && !cachedMoved ->
		cachedMoved = true;
		acknowledge(Move)
	}
	:: d_step { /* Table.confirmForWrite. The write may arrive at any time until the session ends. */
		MAY_CALL && locked && (queuedLocks == 0 || !ON(CONFIRM_WRITE)) ->
		assert(!overtaken && lockOwner == HOLDER)
	}
	:: d_step { /* Table.ConfirmForRead */
		MAY_CALL && locked && (queuedLocks == 0 || usable || !ON(CONFIRM_READ)) ->
		assert(!overtaken)
	}
	:: d_step { MAY_CALL && locked && usable -> privateWriteSent = true }
	:: d_step {
		privateWriteSent ->
		assert(fenced || !otherOpened);
		privateWriteSent = false
	}
	:: d_step { /* the other client: applier.setLock */
		MAY_ACCESS && !moved && !lockOwner ->
		lockOwner = OTHER;
		overtaken = locked;
		if
		:: ON(LOCK_DISTURBS) -> disturb()
		:: else
		fi
	}
	:: d_step { /* leader.refreshAttr */
		lockOwner == OTHER ->
		otherOpened = true;
		fenced = fenced || ON(OPEN_FENCES)
	}
	:: d_step { lockOwner == OTHER -> lockOwner = 0 }
	od
}

/* Delegation.MayEmpty and Handle.shrinkLocked */
#define MAY_EMPTY ((!reported || !ON(EMPTY_REPORTED)) && (!extended || !ON(EMPTY_EXTENDED)) && \
	(!readerSize || !ON(EMPTY_READERS)) && (written == 1 || written == 2 && !ON(EMPTY_ONE_CHUNK)))

proctype writer() {
end:
	do
	:: d_step {
		MAY_CALL && !fenced && written < 2 ->
		ops++;
		chunk[written] = true;
		written++;
		unreported = true
	}
	:: d_step { /* Handle.queueExtension */
		MAY_CALL && usable && written <= 1 && !extended ->
		ops++;
		extended = true;
		queue!Extend, 1
	}
	:: d_step { /* Handle.tryEmpty */
		MAY_CALL && MAY_EMPTY ->
		ops++;
		extended = false;
		written = (ON(SHRINK_FIRST) -> 0 : written);
		emptySent = true
	}
		if
		:: d_step {
			!emptySent ->
			chunk[1] = chunk[1] && fenced;
			written = 0
		}
		:: d_step { /* a timeout; the abort discards the data past the size */
			emptySent && faults < FAULTS ->
			faults++;
			fenced = fenced || ON(EMPTY_ABORT)
		}
		fi
	od
}

/* What runs concurrently with the writer's calls. */
proctype data() {
end:
	do
	:: d_step { /* Server.punchChunk */
		emptySent ->
		emptySent = false;
		chunk[0] = chunk[0] && fenced && ON(EMPTY_TOKEN)
	}
	:: d_step { /* Delegation.TakeReport, for the timer or another client's stat */
		unreported ->
		unreported = false;
		reported = MAX(reported, written);
		queue!Report, written
	}
	:: d_step { /* the write delegation is revoked */
		faults < FAULTS && !fenced ->
		faults++;
		recoverSize()
	}
	:: readerSize = (readerSize -> 0 : written) /* a local reader closes or opens */
	:: assert(IS_BACKED(size) && IS_BACKED(readerSize))
	od
}

/* applier.endSessions */
inline endSession() {
	ended = true;
	usable = false;
	delegation = Gone;
	lockOwner = (lockOwner == HOLDER -> 0 : lockOwner);
	recoverSize()
}

#define HOLDS (delegation != Gone)

/* applier.applyOp and applier.checkOp */
inline applyOp() {
	if
	:: op == Create && !entry ->
		entry = HOLDER;
		mode = 0
	:: op == Unlink && entry && (HOLDS || entry == HOLDER || !ON(LATE_UNLINK)) ->
		assert(entry == HOLDER);
		entry = 0
	:: op == SetAttr && entry == HOLDER && (HOLDS || mode != OTHER || !ON(LATE_SETATTR)) ->
		assert(mode != OTHER);
		mode = HOLDER
	:: op == Move -> moved = true /* applier.isUnaffectedRename */
	:: op == Lock && lockOwner != OTHER && (HOLDS || moved && !ON(LOCK_AFTER_MOVE) || !ON(LATE_LOCK)) ->
		lockOwner = HOLDER
	:: op == Unlock -> lockOwner = (lockOwner == HOLDER -> 0 : lockOwner)
	:: op == Extend ->
		arg = (ON(EXTEND_ONLY) -> MAX(size, arg) : arg);
		assert(arg >= size);
		size = arg
	:: op == Report -> size = (fenced -> size : MAX(size, arg))
	:: op == Return -> delegation = Gone
	:: else -> /* Queue.sendOps gets a refusal */
		assert(forced);
		if
		:: op == Lock && ON(REFUSAL_ENDS) -> endSession()
		:: else
		fi
	fi
}

proctype session() {
	mtype op;
	byte arg;
end:
	do
	:: d_step {
		!ended && nempty(queue) ->
		queue?op, arg;
		applyOp();
		queuedLocks = queuedLocks - (op == Lock);
		ackedOps = ackedOps - (op == Create || op == Unlink || op == SetAttr || op == Move);
		op = 0;
		arg = 0
	}
	:: d_step { /* Delegations.beginRecall */
		!returned ->
		returned = true;
		usable = false;
		if
		:: ON(RETURN_IN_ORDER) -> queue!Return, 0
		:: else -> delegation = Gone
		fi
	}
	:: d_step { /* applier.revokeDelegation */
		faults < FAULTS && delegation == Held ->
		faults++;
		forced = true;
		usable = false;
		delegation = Revoked
	}
	:: d_step { /* a crash, or a long pause */
		faults < FAULTS && !ended ->
		faults++;
		endSession()
	}
	od
}

init {
	atomic {
		removed = 0;
		c_code { if (getenv("REMOVE")) now.removed = atoi(getenv("REMOVE")); };
		run session();
		if
		:: run names()
		:: run locks()
		:: run writer();
			run data()
		fi
	}
}
