//go:build ucx

#include "worker.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <ucs/config/global_opts.h>
#include <ucs/debug/log_def.h>

// Active message IDs.
enum { AM_DATA, AM_ACK };

typedef struct {
	worker *w;
	uint64_t id;
	header head; // must stay valid until the send completes
} operation;

enum { MAX_BATCH = 512 }; // bounds worker_progress, which runs under the worker lock

static void push_event(worker *w, event e) {
	if (w->n == w->cap) {
		w->cap = w->cap ? 2 * w->cap : MAX_BATCH;
		w->events = realloc(w->events, w->cap * sizeof(event));
		if (!w->events)
			abort();
	}
	w->events[w->n++] = e;
}

// Log to stderr. UCX defaults to stdout, which would mix with the program's output.
static ucs_log_func_rc_t print_log(const char *file, unsigned line, const char *function, ucs_log_level_t level,
                                   const ucs_log_component_config_t *component, const char *format, va_list args) {
	char text[1024];
	vsnprintf(text, sizeof text, format, args);
	fprintf(stderr, "ucx: %s\n", text);
	return UCS_LOG_FUNC_RC_STOP;
}

// Set defaults that the environment can override. setenv is not thread-safe, so this runs before
// any thread starts.
__attribute__((constructor)) static void set_defaults(void) {
	setenv("UCX_TLS", "^sm", 0); // shared memory cannot detect peer failure and is slow to start
	// Every transfer comes with a memory handle, so UCP needs no registration cache. The InfiniBand
	// transport keeps its own, because UCX before 1.14 drops the handle of an RDMA read. Its entries
	// cannot go stale: UCX sees only the buffer pool, which is never unmapped.
	setenv("UCX_RCACHE_ENABLE", "n", 0);
	ucs_global_opts_set_value("WARN_UNUSED_ENV_VARS", "n"); // UCX_TCP_* is unused without TCP
	// Larger segments reduce system calls over TCP. The sizes must match on all nodes.
	setenv("UCX_TCP_TX_SEG_SIZE", "512K", 0);
	setenv("UCX_TCP_RX_SEG_SIZE", "512K", 0);
}

ucs_status_t context_open(ucp_context_h *ctx) {
	ucs_log_push_handler(print_log);
	ucp_config_t *cfg;
	ucs_status_t st = ucp_config_read(NULL, NULL, &cfg);
	if (st != UCS_OK)
		return st;
	ucp_params_t params = {
		.field_mask = UCP_PARAM_FIELD_FEATURES | UCP_PARAM_FIELD_MT_WORKERS_SHARED,
		.features = UCP_FEATURE_AM | UCP_FEATURE_WAKEUP,
		.mt_workers_shared = 1,
	};
	st = ucp_init(&params, cfg, ctx);
	ucp_config_release(cfg);
	return st;
}

ucs_status_t context_map(ucp_context_h ctx, void *p, size_t n, ucp_mem_h *mem) {
	ucp_mem_map_params_t params = {
		.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH,
		.address = p,
		.length = n,
	};
	return ucp_mem_map(ctx, &params, mem);
}

static ucs_status_t on_data(void *arg, const void *head, size_t head_len, void *data, size_t len, const ucp_am_recv_param_t *param) {
	header h;
	if (head_len != sizeof h)
		return UCS_OK; // ignore malformed messages
	memcpy(&h, head, sizeof h);
	if (param->recv_attr & UCP_AM_RECV_ATTR_FLAG_RNDV) {
		push_event(arg, (event){.kind = EVENT_RENDEZVOUS, .head = h, .data = data, .len = len});
		return UCS_INPROGRESS;
	}
	int keep = len > 0 && (param->recv_attr & UCP_AM_RECV_ATTR_FLAG_DATA);
	push_event(arg, (event){.kind = EVENT_EAGER, .head = h, .data = keep ? data : NULL, .len = keep ? len : 0});
	return keep ? UCS_INPROGRESS : UCS_OK;
}

static ucs_status_t on_ack(void *arg, const void *head, size_t head_len, void *data, size_t len, const ucp_am_recv_param_t *param) {
	header h;
	if (head_len == sizeof h) {
		memcpy(&h, head, sizeof h);
		push_event(arg, (event){.kind = EVENT_ACK, .head = h});
	}
	return UCS_OK;
}

static ucs_status_t set_am_handler(worker *w, unsigned id, ucp_am_recv_callback_t cb) {
	ucp_am_handler_param_t params = {
		.field_mask = UCP_AM_HANDLER_PARAM_FIELD_ID | UCP_AM_HANDLER_PARAM_FIELD_FLAGS | UCP_AM_HANDLER_PARAM_FIELD_CB | UCP_AM_HANDLER_PARAM_FIELD_ARG,
		.id = id,
		.flags = UCP_AM_FLAG_WHOLE_MSG | UCP_AM_FLAG_PERSISTENT_DATA,
		.cb = cb,
		.arg = w,
	};
	return ucp_worker_set_am_recv_handler(w->ucp, &params);
}

ucs_status_t worker_open(ucp_context_h ctx, worker **out, int *fd) {
	worker *w = calloc(1, sizeof *w);
	if (!w)
		return UCS_ERR_NO_MEMORY;
	// Go calls from arbitrary threads, serialized by a mutex.
	ucp_worker_params_t params = {.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE, .thread_mode = UCS_THREAD_MODE_SERIALIZED};
	ucs_status_t st = ucp_worker_create(ctx, &params, &w->ucp);
	if (st != UCS_OK) {
		free(w);
		return st;
	}
	if ((st = set_am_handler(w, AM_DATA, on_data)) != UCS_OK || (st = set_am_handler(w, AM_ACK, on_ack)) != UCS_OK ||
	    (st = ucp_worker_get_efd(w->ucp, fd)) != UCS_OK) {
		worker_close(w);
		return st;
	}
	*out = w;
	return UCS_OK;
}

void worker_close(worker *w) {
	ucp_worker_destroy(w->ucp);
	free(w->events);
	free(w);
}

static void on_error(void *arg, ucp_ep_h ep, ucs_status_t status) {
	endpoint *e = arg;
	push_event(e->w, (event){.kind = EVENT_ERROR, .id = e->peer, .status = status});
}

ucs_status_t worker_connect(worker *w, const void *address, uint64_t peer, endpoint **out) {
	endpoint *e = malloc(sizeof *e);
	if (!e)
		return UCS_ERR_NO_MEMORY;
	*e = (endpoint){.w = w, .peer = peer};
	ucp_ep_params_t params = {
		.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE | UCP_EP_PARAM_FIELD_ERR_HANDLER,
		.address = address,
		.err_mode = UCP_ERR_HANDLING_MODE_PEER,
		.err_handler = {.cb = on_error, .arg = e},
	};
	ucs_status_t st = ucp_ep_create(w->ucp, &params, &e->ep);
	if (st != UCS_OK) {
		free(e);
		return st;
	}
	w->open++;
	*out = e;
	return UCS_OK;
}

static void free_endpoint(endpoint *e) {
	e->w->open--;
	free(e);
}

static void on_closed(void *request, ucs_status_t status, void *arg) {
	free_endpoint(arg);
	ucp_request_free(request);
}

void worker_disconnect(endpoint *e) {
	ucp_request_param_t params = {
		.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS | UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA,
		.flags = UCP_EP_CLOSE_FLAG_FORCE,
		.cb.send = on_closed,
		.user_data = e,
	};
	if (!UCS_PTR_IS_PTR(ucp_ep_close_nbx(e->ep, &params)))
		free_endpoint(e);
}

int worker_progress(worker *w) {
	int round = 0;
	while (w->n < MAX_BATCH && round < MAX_BATCH && ucp_worker_progress(w->ucp))
		round++;
	return round;
}

static void on_sent(void *request, ucs_status_t status, void *arg) {
	operation *o = arg;
	push_event(o->w, (event){.kind = EVENT_DONE, .id = o->id, .status = status});
	free(o);
	ucp_request_free(request);
}

static void on_fetched(void *request, ucs_status_t status, size_t len, void *arg) { on_sent(request, status, arg); }

// An operation that completes immediately generates no event.
static ucs_status_t request_status(ucs_status_ptr_t request, operation *o) {
	if (UCS_PTR_IS_PTR(request))
		return UCS_INPROGRESS;
	free(o);
	return UCS_PTR_STATUS(request);
}

static operation *new_operation(worker *w, uint64_t id, ucp_request_param_t *params) {
	operation *o = malloc(sizeof *o);
	if (!o)
		abort();
	*o = (operation){.w = w, .id = id};
	*params = (ucp_request_param_t){.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA, .user_data = o};
	return o;
}

// set_memory passes mem to UCX as the registration of a transfer's buffer, and counts the transfer.
static void set_memory(worker *w, const void *p, size_t n, ucp_mem_h mem, ucp_request_param_t *params) {
	w->transfers++;
	ucp_mem_attr_t attr = {.field_mask = UCP_MEM_ATTR_FIELD_ADDRESS | UCP_MEM_ATTR_FIELD_LENGTH};
	if (!mem || ucp_mem_query(mem, &attr) != UCS_OK)
		return;
	uintptr_t at = (uintptr_t)p, start = (uintptr_t)attr.address;
	if (at < start || at + n > start + attr.length)
		return;
	params->op_attr_mask |= UCP_OP_ATTR_FIELD_MEMH;
	params->memh = mem;
	w->registered++;
}

ucs_status_t worker_send(endpoint *e, header head, const void *p, size_t n, int rendezvous, ucp_mem_h mem, uint64_t op) {
	ucp_request_param_t params;
	operation *o = new_operation(e->w, op, &params);
	o->head = head;
	set_memory(e->w, p, n, mem, &params);
	params.op_attr_mask |= UCP_OP_ATTR_FIELD_FLAGS;
	params.flags = rendezvous ? UCP_AM_SEND_FLAG_RNDV : UCP_AM_SEND_FLAG_EAGER;
	params.cb.send = on_sent;
	return request_status(ucp_am_send_nbx(e->ep, AM_DATA, &o->head, sizeof o->head, p, n, &params), o);
}

ucs_status_t worker_flush(endpoint *e, uint64_t op) {
	ucp_request_param_t params;
	operation *o = new_operation(e->w, op, &params);
	params.cb.send = on_sent;
	return request_status(ucp_ep_flush_nbx(e->ep, &params), o);
}

ucs_status_t worker_ack(endpoint *e, header head) {
	ucp_request_param_t params;
	operation *o = new_operation(e->w, 0, &params);
	o->head = head;
	params.cb.send = on_sent;
	ucs_status_t st = request_status(ucp_am_send_nbx(e->ep, AM_ACK, &o->head, sizeof o->head, NULL, 0, &params), o);
	return st == UCS_INPROGRESS ? UCS_OK : st;
}

ucs_status_t worker_fetch(worker *w, void *data, void *p, size_t n, ucp_mem_h mem, uint64_t op) {
	ucp_request_param_t params;
	operation *o = new_operation(w, op, &params);
	set_memory(w, p, n, mem, &params);
	params.cb.recv_am = on_fetched;
	return request_status(ucp_am_recv_data_nbx(w->ucp, data, p, n, &params), o);
}

void worker_release(worker *w, void *data) { ucp_am_data_release(w->ucp, data); }
