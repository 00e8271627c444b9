//go:build ucx

#define _GNU_SOURCE // for basename

#include <dlfcn.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <ucm/api/ucm.h>
#include <ucs/debug/log_def.h>
#include <uct/api/uct.h>

#include "_cgo_export.h"

#define FUNCTIONS(X)                                                                                          \
	X(ucp_get_version) X(ucs_status_string) X(ucs_log_push_handler) X(uct_query_components) X(ucp_config_read) \
	X(ucp_init_version) X(ucp_worker_create) X(ucp_worker_get_efd) X(ucp_worker_get_address) X(ucp_mem_map)    \
	X(ucp_rkey_pack) X(ucp_ep_create) X(ucp_ep_rkey_unpack) X(ucp_get_nbx) X(ucp_request_free)                 \
	X(ucp_rkey_destroy) X(ucp_ep_close_nbx) X(ucp_ep_print_info) X(ucp_worker_progress) X(ucp_worker_arm)    \
	X(ucm_set_external_event)

#define DECLARE(name) __typeof__(name) *name;
static struct { FUNCTIONS(DECLARE) } lib;

static ucp_context_h context;
static ucp_mem_h memory;

// UCX merges the endpoints that two workers create to each other, by creation order, which a failure on one side
// upsets. So one worker only connects, and the other only accepts.
enum { INITIATOR, TARGET, WORKERS };
static ucp_worker_h workers[WORKERS];

// end_process handles an error after which UCX cannot continue. Unless the port has failed, that is a crash.
static _Noreturn void end_process(const char *file, unsigned line, const char *prefix, const char *message) {
	char text[500];
	snprintf(text, sizeof text, "%s:%u %s%s", basename(file), line, prefix, message);
	exitIfPortFailed(text);

	fprintf(stderr, "%s\n", text);
	abort();
}

static ucs_log_func_rc_t on_log(const char *file, unsigned line, const char *function, ucs_log_level_t level,
                                const ucs_log_component_config_t *component, const char *format, va_list args) {
	char text[400];
	vsnprintf(text, sizeof text, format, args);

	// The mlx5 transports report a failed queue pair at this level, and rely on the handler to end the process, as
	// UCX's own does. If we returned, the process would keep a dead queue pair, and its parent would not replace it.
	if (level == UCS_LOG_LEVEL_FATAL)
		end_process(file, line, "Fatal: ", text);

	onLog(text);
	return UCS_LOG_FUNC_RC_STOP;
}

// UCX calls this function for a failed assertion, and for a failed datagram of its verbs transport. It offers no
// handler for those. The executable exports this definition, so the dynamic linker prefers it to the one in libucs,
// which prints the text and aborts. If a later UCX stops calling it, a failed datagram is merely a crash again.
void ucs_fatal_error_format(const char *file, unsigned line, const char *function, const char *format, ...) {
	char text[400];
	va_list args;
	va_start(args, format);
	vsnprintf(text, sizeof text, format, args);
	va_end(args);
	end_process(file, line, "", text);
}

const char *load_ucx(unsigned *major, unsigned *minor) {
	signal(SIGABRT, SIG_DFL); // Go would follow UCX's message with a dump of registers
	void *handle = dlopen("libucp.so.0", RTLD_NOW | RTLD_GLOBAL);
	if (!handle)
		return dlerror();
#define LOAD(name) if (!(lib.name = dlsym(handle, #name))) return dlerror();
	FUNCTIONS(LOAD)
	unsigned release, count;
	lib.ucp_get_version(major, minor, &release);
	lib.ucs_log_push_handler(on_log);
	// UCX 1.13 ignores a read's memory handle, and needs its registration cache to find the region. That wants to know
	// when registered memory is unmapped, which never happens here.
	lib.ucm_set_external_event(UCM_EVENT_VM_UNMAPPED);
	uct_component_h *components;
	lib.uct_query_components(&components, &count); // loads the modules; open_context reports errors
	return NULL;
}

const char *describe_status(ucs_status_t status) { return lib.ucs_status_string(status); }

ucs_status_t open_context(void) {
	ucp_config_t *config;
	ucp_params_t params = {.field_mask = UCP_PARAM_FIELD_FEATURES, .features = UCP_FEATURE_RMA | UCP_FEATURE_WAKEUP};
	return lib.ucp_config_read(NULL, NULL, &config) ?: lib.ucp_init_version(1, 13, &params, config, &context);
}

ucs_status_t open_workers(int fds[2], exported *out) {
	ucp_worker_params_t params = {0};
	ucs_status_t status = UCS_OK;
	for (int i = 0; i < WORKERS && status == UCS_OK; i++)
		status = lib.ucp_worker_create(context, &params, &workers[i]) ?: lib.ucp_worker_get_efd(workers[i], &fds[i]);
	return status ?: lib.ucp_worker_get_address(workers[TARGET], (ucp_address_t **)&out->address, &out->address_bytes);
}

ucs_status_t register_memory(void *p, size_t n, exported *out) {
	ucp_mem_map_params_t params = {
		.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH,
		.address = p,
		.length = n,
	};
	return lib.ucp_mem_map(context, &params, &memory) ?: lib.ucp_rkey_pack(context, memory, &out->key, &out->key_bytes);
}

static void on_error(void *p, ucp_ep_h ep, ucs_status_t status) { onPeerFailed(((peer *)p)->region, status); }

ucs_status_t connect_peer(peer *p, const void *address, const void *key) {
	ucp_ep_params_t params = {
		.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE |
		              UCP_EP_PARAM_FIELD_ERR_HANDLER,
		.address = address,
		.err_mode = UCP_ERR_HANDLING_MODE_PEER,
		.err_handler = {.cb = on_error, .arg = p},
	};
	ucs_status_t status = p->ep ? UCS_OK : lib.ucp_ep_create(workers[INITIATOR], &params, &p->ep);
	return status ?: lib.ucp_ep_rkey_unpack(p->ep, key, &p->key);
}

static void on_read(void *request, ucs_status_t status, void *id) {
	onReadEnded((uintptr_t)id, status);
	lib.ucp_request_free(request);
}

ucs_status_t start_read(peer *p, void *to, size_t n, uint64_t from, uintptr_t id) {
	ucp_request_param_t params = {
		.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_MEMH,
		.cb.send = on_read,
		.user_data = (void *)id,
		.memh = memory,
	};
	ucs_status_ptr_t request = lib.ucp_get_nbx(p->ep, to, n, from, p->key, &params);
	return UCS_PTR_STATUS(request);
}

void close_peer(peer *p) {
	if (p->key)
		lib.ucp_rkey_destroy(p->key);
	ucp_request_param_t params = {.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS, .flags = UCP_EP_CLOSE_FLAG_FORCE};
	ucs_status_ptr_t request = lib.ucp_ep_close_nbx(p->ep, &params);
	if (UCS_PTR_IS_PTR(request))
		lib.ucp_request_free(request);
}

void describe_peer(peer *p, char *text, size_t n) {
	FILE *out = fmemopen(text, n, "w");
	if (out) {
		lib.ucp_ep_print_info(p->ep, out);
		fclose(out);
	}
}

int progress(void) { return lib.ucp_worker_progress(workers[INITIATOR]) + lib.ucp_worker_progress(workers[TARGET]); }

int arm(void) {
	return (lib.ucp_worker_arm(workers[INITIATOR]) == UCS_OK) & (lib.ucp_worker_arm(workers[TARGET]) == UCS_OK);
}
