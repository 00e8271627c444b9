// Closes endpoints by force before their peer has answered, which UCX's API allows. UCX 1.13 aborts in
// ucp_request.c, with "got REQ message". On an RDMA device:
//
//	cc close-during-wireup.c -lucp && UCX_TLS=rc UCX_LOG_LEVEL=error ./a.out
#include <stdio.h>
#include <stdlib.h>
#include <ucp/api/ucp.h>

#define CHECK(call) if ((call) != UCS_OK) { puts(#call); exit(2); }

static void on_error(void *arg, ucp_ep_h ep, ucs_status_t status) {}

int main(void) {
	ucp_context_h context;
	ucp_params_t params = {.field_mask = UCP_PARAM_FIELD_FEATURES, .features = UCP_FEATURE_AM | UCP_FEATURE_WAKEUP};
	CHECK(ucp_init(&params, NULL, &context));
	ucp_worker_h workers[2];
	ucp_address_t *addresses[2];
	for (int i = 0; i < 2; i++) {
		size_t n;
		CHECK(ucp_worker_create(context, &(ucp_worker_params_t){0}, &workers[i]));
		CHECK(ucp_worker_get_address(workers[i], &addresses[i], &n));
	}
	for (int steps = 0; steps < 30; steps++) {
		ucp_ep_h eps[2];
		for (int i = 0; i < 2; i++) {
			ucp_ep_params_t ep = {
				.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE |
				              UCP_EP_PARAM_FIELD_ERR_HANDLER,
				.address = addresses[1 - i], .err_mode = UCP_ERR_HANDLING_MODE_PEER, .err_handler.cb = on_error,
			};
			CHECK(ucp_ep_create(workers[i], &ep, &eps[i]));
			ucp_am_send_nbx(eps[i], 0, NULL, 0, "x", 1, &(ucp_request_param_t){0});
		}
		for (int i = 0; i < steps; i++)
			ucp_worker_progress(workers[i % 2]);
		ucp_request_param_t force = {.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS, .flags = UCP_EP_CLOSE_FLAG_FORCE};
		for (int i = 0; i < 2; i++)
			ucp_ep_close_nbx(eps[i], &force);
	}
	puts("no abort");
}
