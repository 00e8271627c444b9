package control

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// KeepAlive detects a dead host in 10 s. A suspended process keeps its connections, since its kernel responds for it. A
// connection that ends in a short outage is just made again.
var KeepAlive = net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: time.Second, Count: 5}

// Method is the path of an agent's request, typed by its argument and result.
type Method[In, Out any] string

// These are the requests that an agent serves.
const (
	MethodPing     Method[PingRequest, PingReply]         = "/ping"
	MethodSurvey   Method[None, Survey]                   = "/survey"
	MethodReach    Method[[]Route, []string]              = "/reach" // see TestRoutes
	MethodEcho     Method[[]byte, Echo]                   = "/echo"
	MethodStart    Method[StartRequest, StartReply]       = "/start"
	MethodWatch    Method[None, None]                     = "/watch"  // fails when the daemon has exited
	MethodRejoin   Method[None, None]                     = "/rejoin" // fails unless a crashed daemon is back
	MethodMount    Method[MountRequest, MountState]       = "/mount"
	MethodStage    Method[transfer.Task, transfer.Result] = "/stage"
	MethodProbe    Method[stage.SourcePlan, None]         = "/probe"
	MethodFetch    Method[FetchRequest, None]             = "/fetch"
	MethodPace     Method[PaceRequest, pace.Sample]       = "/pace"
	MethodArm      Method[*Takeover, None]                = "/arm" // nil if no results await stage-out
	MethodCheck    Method[None, CheckReply]               = "/check"
	MethodInspect  Method[None, Usage]                    = "/inspect"
	MethodFinalize Method[None, FinalizeResult]           = "/finalize"
	MethodPrint    Method[[]byte, int]                    = "/print" // see instanceLog
	MethodRelease  Method[None, None]                     = "/release"
	MethodStop     Method[StopRequest, string]            = "/stop" // returns the outcome for a service

	MethodListUnseen Method[map[int]store.RawString, []int] = "/unseen"

	// MethodWithdraw says that the candidate on the named node has found no majority, and will not try again.
	MethodWithdraw Method[string, None] = "/withdraw"

	// MethodProbeCandidate comes from another agent, and fails if the receiver has withdrawn.
	MethodProbeCandidate Method[None, None] = "/probe-candidate"

	// MethodRemoveDeadMount detaches the mount on a directory if the mount's process has exited, and otherwise does
	// nothing. MethodMount includes that step.
	MethodRemoveDeadMount Method[string, None] = "/remove-dead-mount"
)

// None is the argument or result of a method that has none.
type None struct{}

// PeerKey is the context key of a request's source address.
type PeerKey struct{}

// Handle makes mux serve the method with f. The context of f has the source address under [PeerKey].
func (m Method[In, Out]) Handle(mux *http.ServeMux, f func(context.Context, In) (Out, error)) {
	serve := func(r *http.Request) (out Out, err error) {
		// The server notices a disconnect, and cancels the request's context, only once the body was read to its
		// end. A json.Decoder could stop short of that.
		body, err := io.ReadAll(r.Body)
		if err != nil {
			return out, err
		}
		var in In
		if err := json.Unmarshal(body, &in); err != nil {
			return out, err
		}
		return f(context.WithValue(r.Context(), PeerKey{}, r.RemoteAddr), in)
	}
	mux.HandleFunc("POST "+string(m), func(w http.ResponseWriter, r *http.Request) {
		out, err := serve(r)
		if err != nil {
			WriteError(w, err)
			return
		}
		_ = json.NewEncoder(w).Encode(out) // on failure, the coordinator sees a truncated response
	})
}

// WriteError responds to a request with err. [Method.Post] returns that as a [RefusedError], and keeps the identity
// of [ErrOtherCoordinator].
func WriteError(w http.ResponseWriter, err error) {
	status := http.StatusInternalServerError
	if errors.Is(err, ErrOtherCoordinator) {
		status = http.StatusConflict
	}
	http.Error(w, err.Error(), status)
}

// Peer is a process that serves methods: an agent, or the rendezvous server of rank 0.
type Peer struct {
	Addr string       // HOST:PORT
	HTTP *http.Client // has the job's credentials

	// Coordinator is the ID of the sender's liveness port if the sender is a job's coordinator, and otherwise "".
	Coordinator string
}

// CoordinatorHeader carries [Peer.Coordinator].
const CoordinatorHeader = "Benchfs-Coordinator"

// ErrOtherCoordinator means that an agent has refused a request, because its node belongs to another coordinator.
// It wraps a [RefusedError], so that it does not equal another error with the same text.
var ErrOtherCoordinator = fmt.Errorf("%w", RefusedError("the agent has another coordinator"))

// Post makes one attempt at a request. It returns a [RefusedError] if the peer's handler has failed. After any other
// error, the request may or may not have been served.
func (m Method[In, Out]) Post(ctx context.Context, to Peer, in In) (out Out, err error) {
	body, err := json.Marshal(in)
	if err != nil {
		return out, err
	}
	resp, err := to.send(ctx, string(m), bytes.NewReader(body))
	if err != nil {
		return out, err
	}
	defer resp.Close()
	body, err = io.ReadAll(resp)
	if err != nil {
		return out, err
	}
	err = json.Unmarshal(body, &out)
	return out, err
}

// send returns the body of a successful response, or the agent's error.
func (p Peer) send(ctx context.Context, path string, body io.Reader) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+p.Addr+path, body)
	if err != nil {
		return nil, err
	}
	if p.Coordinator != "" {
		req.Header.Set(CoordinatorHeader, p.Coordinator)
	}
	resp, err := p.HTTP.Do(req)
	if err != nil {
		return nil, errors.Unwrap(err) // the URL says nothing to a user
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		text, _ := io.ReadAll(resp.Body) // a partial message is still useful
		if resp.StatusCode == http.StatusConflict {
			return nil, ErrOtherCoordinator
		}
		return nil, RefusedError(strings.TrimSpace(string(text)))
	}
	return resp.Body, nil
}

// RefusedError is an error that an agent returned, as opposed to a failure to reach it.
type RefusedError string

func (e RefusedError) Error() string { return string(e) }
