// C shim between Go and UCX. It never calls back into Go: UCX callbacks queue events, which Go
// drains after each call to worker_progress.
#include <stddef.h>
#include <stdint.h>
#include <ucp/api/ucp.h>

enum event_kind {
	EVENT_EAGER,      // data has arrived; free it with worker_release
	EVENT_RENDEZVOUS, // data is waiting at the sender; call worker_fetch or worker_release
	EVENT_ACK,        // flow control: the peer has consumed seq bytes of a stream
	EVENT_DONE,       // an operation has completed and released its buffer
	EVENT_ERROR,      // an endpoint has failed
};

typedef struct {
	int32_t kind;
	int32_t status;
	uint64_t id; // stream, operation or peer ID, depending on kind
	uint64_t seq; // message sequence number; byte count for EVENT_ACK
	void *data;
	size_t len;
} event;

typedef struct {
	ucp_worker_h ucp;
	event *events;
	size_t n, cap;
	int open; // number of open endpoints
} worker;

typedef struct {
	ucp_ep_h ep;
	worker *w;
	uint64_t peer;
} endpoint;

ucs_status_t context_open(ucp_context_h *ctx);
ucs_status_t context_map(ucp_context_h ctx, void *p, size_t n, ucp_mem_h *mem);

ucs_status_t worker_open(ucp_context_h ctx, worker **w, int *fd);
void worker_close(worker *w);
int worker_progress(worker *w); // returns 0 if no progress was made

ucs_status_t worker_connect(worker *w, const void *address, uint64_t peer, endpoint **e);
void worker_disconnect(endpoint *e); // aborts outstanding operations
ucs_status_t worker_flush(endpoint *e, uint64_t op);

ucs_status_t worker_send(endpoint *e, uint64_t stream, uint64_t seq, const void *p, size_t n, int rendezvous, ucp_mem_h mem, uint64_t op);
ucs_status_t worker_ack(endpoint *e, uint64_t stream, uint64_t bytes);
ucs_status_t worker_fetch(worker *w, void *data, void *p, size_t n, ucp_mem_h mem, uint64_t op);
void worker_release(worker *w, void *data);
