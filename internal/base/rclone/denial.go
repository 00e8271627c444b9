package rclone

import (
	"context"
	"net/http"
	"regexp"
	"runtime"
	"strings"

	"golang.org/x/sync/semaphore"
)

// denialPattern has the words for a missing permission of local files and SFTP, Google, Azure and S3. The status 403
// is not enough, since Google also throttles with it. A denial in other words counts as an outage.
var denialPattern = regexp.MustCompile(
	`: permission denied|Error 403: .*(, forbidden|does not have)|AuthorizationPermissionMismatch|AccessDenied[:<]`)

// newFailure returns the error for a message of rclone, which has no codes for the causes.
func newFailure(status int, message string) *statusError {
	message = redact(message)
	if denialPattern.MatchString(message) {
		status = http.StatusForbidden
	}
	return &statusError{status, "rclone: " + message}
}

// explaining admits one further rclone at a time, since each takes as much memory as the server.
var explaining = semaphore.NewWeighted(1)

// explainDownload returns why a file cannot be opened, or else unexplained. The server responds with a bare 404 for
// any cause, and logs it only together with secrets. So this repeats the attempt with a command.
func (r *remote) explainDownload(ctx context.Context, name string, unexplained error) error {
	// In an outage all downloads fail, and must not queue here. Their retries get another chance.
	if !explaining.TryAcquire(1) {
		return unexplained
	}
	defer explaining.Release(1)

	runtime.LockOSThread() // see newCommand
	defer runtime.UnlockOSThread()
	output, err := newCommand(ctx, "cat", "--count=1", "--discard", "--no-traverse", "--retries=1",
		"--low-level-retries=1", "--", r.name+name).CombinedOutput()
	_, cause, found := strings.Cut(string(output), "Failed to cat")
	if err == nil || !found {
		return unexplained
	}
	return newFailure(http.StatusBadGateway, "cannot read"+cause)
}
