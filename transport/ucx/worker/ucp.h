// The calls into libucp, which is loaded at run time. One thread makes all of them.
#include <stdint.h>
#include <ucp/api/ucp.h>

// The executable exports its symbols for the sake of ucs_fatal_error_format. The functions below are hidden, so that
// they cannot replace a library's function of the same name.
#pragma GCC visibility push(hidden)

// A peer is an endpoint with the key of its region.
typedef struct {
	uint64_t region;
	ucp_ep_h ep;
	ucp_rkey_h key;
} peer;

// What a peer needs to read the registered memory.
typedef struct {
	void *address, *key;
	size_t address_bytes, key_bytes;
} exported;

// load_ucx returns an error message, or NULL.
const char *load_ucx(unsigned *major, unsigned *minor);
const char *describe_status(ucs_status_t status);
ucs_status_t open_context(void);
ucs_status_t open_workers(int fds[2], exported *out);
ucs_status_t register_memory(void *p, size_t n, exported *out);

// These report to onPeerFailed and onReadEnded, from progress. A read does so only if it returns UCS_INPROGRESS.
ucs_status_t connect_peer(peer *p, const void *address, const void *key);
ucs_status_t start_read(peer *p, void *to, size_t n, uint64_t from, uintptr_t id);
// close_peer is only for an endpoint that has failed, and has no reads.
void close_peer(peer *p);
void describe_peer(peer *p, char *text, size_t n);

// progress returns whether anything has happened.
int progress(void);
// arm returns whether the descriptors will signal the next event.
int arm(void);

#pragma GCC visibility pop
