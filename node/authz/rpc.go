// Package authz holds a node's access rules: the role that each RPC and HTTP route requires, the audit
// log of administrative actions, and the revocation list. The metadata and chunk servers enforce the
// restrictions of a credential to a user or directory. See docs/security.md.
package authz

import (
	"errors"
	"fmt"
	"strings"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// MethodRoles gives the role that each RPC method requires. The handler of a method for users must
// enforce the restrictions of the caller's credential.
var MethodRoles = byName(map[auth.Role]string{
	auth.User: `cluster.hello cluster.map cluster.ping cluster.status cluster.find_loss cluster.announce_loss
		meta.lookup meta.readdir meta.xattr meta.statfs meta.take_snapshot meta.update_snapshot
		meta.sessionopen meta.sessionend meta.registermount meta.keepalive meta.stream
		meta.create meta.createmany meta.mkdir meta.symlink meta.link meta.unlink meta.rename meta.replace
		meta.setattr meta.setxattr meta.removexattr meta.updateatimes
		meta.openwrite meta.acquirewrite meta.report meta.sharing
		meta.find_stubs meta.beginfetch meta.endfetch
		meta.lock meta.delegatelocks meta.returnlocks meta.reclaimlocks meta.findlock meta.awaitlock
		chunk.read chunk.read_many chunk.write chunk.punch chunk.copy chunk.sync chunk.map chunk.list
		chunk.read_held chunk.list_held chunk.end
		attach.read attach.list attach.prefetch attach.poll attach.deliver attach.inspect`,
	auth.Host: `meta.delegate meta.delegatemany meta.reserve meta.reserveinos meta.batch
		chunk.locate attach.locate cluster.inspect
		cluster.check_rdma meta.observe meta.track_losses meta.readdirs meta.last_change
		meta.import meta.locksource meta.release meta.redirect meta.list_stubs
		meta.reclaim_space chunk.reserve chunk.survey chunk.write_many`,
	auth.Admin: `cluster.administer cluster.raft_status cluster.dump cluster.load cluster.fsck chunk.scrub
		cluster.drop_caches cluster.ping_peer cluster.revoke cluster.list_revoked cluster.read_audit
		meta.set_quota meta.list_quotas`,
	auth.Node: `cluster.join cluster.heartbeat cluster.synced cluster.record_loss cluster.clear_loss meta.authorize_data
		cluster.follow cluster.data_states cluster.mark_discard cluster.find_paths cluster.relay_loss
		chunk.replicate chunk.committed chunk.reconcile chunk.compare chunk.push
		chunk.extent chunk.fence chunk.undone chunk.remove`,
})

func byName(lists map[auth.Role]string) map[string]auth.Role {
	roles := map[string]auth.Role{}
	for role, names := range lists {
		for name := range strings.FieldsSeq(names) {
			roles[name] = role
		}
	}
	return roles
}

// classifyTraffic returns the purpose of a method that requires role. The caller's identity cannot tell, since clients
// and nodes may share one secret.
func classifyTraffic(method string, role auth.Role) rpc.Traffic {
	switch method {
	case wire.Replicate.Name:
		return rpc.ReplicaTraffic
	case wire.KeepAlive.Name, wire.Stream.Name, wire.Observe.Name, wire.Sharing.Name, wire.PollFetches.Name,
		wire.InspectSource.Name, wire.SurveySpace.Name, wire.ListChunks.Name:
		return rpc.ControlTraffic // these are sent periodically, even if no application does anything
	}
	if role == auth.Node || strings.HasPrefix(method, "cluster.") {
		return rpc.ControlTraffic
	}
	return rpc.ClientTraffic
}

// RPCRules returns the rules for [rpc.ServerConfig]. A method that is not in MethodRoles is only for nodes.
func RPCRules(log *AuditLog) func(method string) rpc.Rule {
	return func(method string) rpc.Rule {
		role, ok := MethodRoles[method]
		switch {
		case !ok:
			return rpc.Rule{Role: auth.Node, Traffic: rpc.ControlTraffic}
		case role != auth.Admin:
			return rpc.Rule{Role: role, Traffic: classifyTraffic(method, role)}
		}
		return rpc.Rule{Role: role, Traffic: rpc.ControlTraffic, Audit: func(peer transport.Peer, req any) func(error) {
			action, run := describeRequest(method, req)
			return func(err error) {
				st, ok := errors.AsType[*wire.Status](err)
				redirected := ok && st.Class == wire.Redirect // the leader will record it
				if action != "" && !redirected && log.isFirst(peer, action, run, err) {
					log.Record(peer, action, err)
				}
			}
		}}
	}
}

var actionNames = [...]string{
	wire.Decommission: "decommission", wire.Recommission: "recommission", wire.Remove: "remove",
	wire.Rebalance: "rebalance",
}

// describeRequest returns the audit log's words for an administrator's request, or "" if that only reads
// status or continues an action. run is nonzero if the client repeats the request to poll.
func describeRequest(method string, req any) (action string, run uint64) {
	flag := func(set bool, name string) string {
		if set {
			return " --" + name
		}
		return ""
	}

	// A dump or load takes many requests, but gets one entry: a dump when it starts to reveal data, and a load when
	// it takes effect.
	switch r := req.(type) {
	case *wire.AdministerRequest:
		action := fmt.Sprintf("%s %s:%s", actionNames[r.Action], r.Node, r.Dir)
		return strings.TrimRight(action, ": ") + flag(r.Force, "force"), 0
	case *wire.RaftStatusRequest:
		if r.ForceQuorum {
			return "force quorum", 0
		}
	case *wire.DumpRequest:
		if r.Dump == 0 {
			return "dump", 0
		}
	case *wire.LoadRequest:
		if r.End {
			return "load" + flag(r.Force, "force"), 0
		}
	case *wire.FsckRequest:
		return "fsck" + flag(r.Repair, "repair") + flag(r.AcceptLoss, "accept-loss"), r.Run
	case *wire.ScrubRequest:
		// Without a run, the request only reads the progress.
		if r.Run != 0 {
			return "scrub", r.Run
		}
	case *wire.SetQuotaRequest:
		subject := r.Path
		if subject == "" {
			subject = fmt.Sprint("user ", r.UID)
		}
		return fmt.Sprintf("quota %s bytes=%d files=%d", subject, r.Limit.Bytes, r.Limit.Files), 0
	case *command.RevokeCertificate:
		return strings.TrimSpace("revoke " + r.Serial + " " + r.Name), 0
	default:
		// This request has no type of its own by which to recognize it.
		if method == wire.DropCaches.Name {
			return "drop caches", 0
		}
	}
	return "", 0
}
