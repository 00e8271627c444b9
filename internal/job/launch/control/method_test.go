package control

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
)

// A coordinator resigns because of ErrOtherCoordinator, so no other failure may be taken for that error.
func TestOnlyErrOtherCoordinatorKeepsItsIdentity(t *testing.T) {
	for _, sent := range []error{
		ErrOtherCoordinator,
		fmt.Errorf("ping: %w", ErrOtherCoordinator),
		errors.New(ErrOtherCoordinator.Error()),
		errors.New("disk full"),
	} {
		server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			WriteError(w, sent)
		}))
		_, got := MethodEcho.Post(t.Context(), Peer{Addr: server.Listener.Addr().String(), HTTP: server.Client()}, nil)
		server.Close()

		isSame := errors.Is(got, ErrOtherCoordinator) == errors.Is(sent, ErrOtherCoordinator)
		if !isSame || !errors.As(got, new(RefusedError)) {
			t.Errorf("the error %#v has arrived as %#v", sent, got)
		}
	}
}
