/*
 * Read-only opens and garbage collection of one file: volume.readOpens and server.sessionTable.
 * Requests are never removed from the network, so each can arrive late and more than once.
 */
#ifndef OPS
#define OPS 5 /* opens and renewals */
#endif
#ifndef FAULTS
#define FAULTS 1 /* leader failovers */
#endif

/* Safeguards. The environment variable REMOVE selects one to leave out. */
#define CLOSE_SEQUENCE 1 /* a close does not undo a later open */
#define OPEN_IN_FLIGHT 2 /* a renewal does not speak for opens in flight */
#define OPEN_MAXIMUM 3   /* a late open does not lower the recorded number */
#define UNLINKED_OPEN 4  /* an unlinked file can be opened only while it is pinned */
#define GRACE 5          /* a new leader collects nothing until every session has reported */
#define GRACE_TERM 6     /* only a renewal that names the current term counts as that report */
#define RESEND 7         /* a client reports all open files to a new leader */
#define TERM_CHECK 8     /* a deposed leader does not collect */
#define HORIZON 9        /* an unlinked file is kept until a renewal has followed the recall of its lease */
#define HORIZON_FIRST 10 /* a renewal reads the horizon before it lists the opens */

byte removed;
#define ON(safeguard) (removed != safeguard)

/* The leader. pin is the number of the session's latest open, or 0. */
byte term = 1, pin;
bool linked = true, unreported, collected, deposedSeesGarbage, pastHorizon;

/* The client. opening and renewing are the requests in flight. */
byte count, closedAt, lastSeq, opening, renewing, knownTerm = 1;
bool opened, overlapped, leased = true, openedLocally;

/* reply is the term of the leader that has responded. */
typedef Request { bool lookup, opened, closed, horizon; byte seq, term, reply }
Request net[OPS + 1];

inline record(n) { pin = (n > pin || !ON(OPEN_MAXIMUM) -> n : pin) }

proctype deliver(byte r) {
end:
	do
	:: d_step { /* sessionTable.open */
		net[r].lookup && (linked || pin && !collected || !ON(UNLINKED_OPEN)) ->
		record(r); net[r].reply = (opening == r -> term : 0)
	}
	:: d_step { /* sessionTable.renew */
		net[r].seq ->
		pin = (net[r].closed && (pin < net[r].seq || !ON(CLOSE_SEQUENCE)) -> 0 : pin);
		if :: net[r].opened -> record(net[r].seq) :: else fi;
		unreported = unreported && net[r].term != term && ON(GRACE_TERM);
		pastHorizon = pastHorizon || net[r].horizon && (net[r].term == term || !ON(GRACE_TERM));
		net[r].reply = (renewing == r -> term : 0)
	}
	od
}

proctype client() {
end:
	do
	:: d_step { /* beginOpen */
		!opening && lastSeq < OPS ->
		lastSeq++; opening = lastSeq; net[opening].lookup = true; overlapped = renewing != 0
	}
	:: d_step { /* add, endOpen */
		net[opening].reply ->
		count++; closedAt = 0; opened = opened || overlapped;
		net[opening].reply = 0; opening = 0; overlapped = false
	}
	:: d_step { opening -> net[opening].reply = 0; opening = 0; overlapped = false } /* failure */
	:: d_step { /* addLocal, once */
		leased && !openedLocally ->
		opened = opened || !count; count++; closedAt = 0; openedLocally = true
	}
	:: d_step { /* recallLoop */
		leased && !linked -> leased = false;
		if :: renewing && !ON(HORIZON_FIRST) -> net[renewing].horizon = true :: else fi
	}
	:: d_step { /* remove */
		count -> count--;
		if :: !count -> opened = false; closedAt = lastSeq :: else fi
	}
	:: d_step { /* beginRenewal */
		!renewing && lastSeq < OPS ->
		lastSeq++; renewing = lastSeq; overlapped = opening != 0;
		net[renewing].seq = (opening && ON(OPEN_IN_FLIGHT) -> opening : lastSeq);
		net[renewing].term = knownTerm; net[renewing].opened = opened; opened = false;
		net[renewing].horizon = !leased;
		if
		:: closedAt && closedAt < net[renewing].seq -> net[renewing].closed = true; closedAt = 0
		:: else
		fi
	}
	:: d_step { /* endRenewal, resendAll; an old leader's response to an open arrives before this */
		net[renewing].reply && (!net[opening].reply || net[opening].reply >= net[renewing].reply) ->
		opened = opened || count && net[renewing].reply != knownTerm && ON(RESEND);
		knownTerm = net[renewing].reply; net[renewing].reply = 0; renewing = 0
	}
	:: d_step { /* endRenewal after a failure */
		renewing ->
		opened = opened || net[renewing].opened && count;
		closedAt = (net[renewing].closed && !count -> lastSeq : closedAt);
		net[renewing].reply = 0; renewing = 0
	}
	:: d_step { count -> assert(!collected) } /* read */
	od
}

proctype leader() {
end:
	do
	:: d_step { linked -> linked = false }
	:: d_step { /* collectDeleted; the chunks may disappear at any time from here on */
		!linked && (!pin && !unreported && (pastHorizon || !ON(HORIZON) || !ON(GRACE) && term > 1) || deposedSeesGarbage) -> collected = true
	}
	:: d_step {
		term <= FAULTS ->
		deposedSeesGarbage = !pin && !ON(TERM_CHECK); term++; pin = 0; pastHorizon = false; unreported = ON(GRACE)
	}
	od
}

init {
	byte r;
	atomic {
		removed = 0;
		c_code { if (getenv("REMOVE")) now.removed = atoi(getenv("REMOVE")); };
		run client(); run leader();
		for (r : 1 .. OPS) { run deliver(r) }
	}
}
