package store

import (
	"crypto/tls"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"syscall"

	"github.com/minio/minio-go/v7"
)

// temporaryCodes are errors that pass, although servers send them with the status of a bad or forbidden request.
var temporaryCodes = []string{
	"RequestTimeout", "SlowDown", "Throttling", "ThrottlingException", "RequestThrottled", "RequestLimitExceeded",
}

// permanentErrnos describe a file or a request, and not the state of a server. EIO and ESTALE are not among them,
// since Lustre and NFS return those during a failover.
var permanentErrnos = []syscall.Errno{
	syscall.EBADMSG, syscall.EFBIG, syscall.EILSEQ, syscall.EINVAL, syscall.EISDIR, syscall.ELOOP, syscall.ENAMETOOLONG,
	syscall.ENODATA, syscall.ENOKEY, syscall.ENXIO, syscall.EOPNOTSUPP, syscall.EOVERFLOW, syscall.ESPIPE,
	syscall.EUCLEAN,
}

// A server that violates the protocol in these ways does so again at each retry.
var (
	ErrWrongRange   = errors.New("the server did not return the requested range")
	ErrUnrelatedKey = errors.New("listing has the unrelated key")
	ErrUnlistable   = errors.New("the server cannot list this directory")
)

// IsPermanent reports whether waiting cannot help a read that has failed with err. An unknown error may pass.
func IsPermanent(err error) bool {
	if response, ok := errors.AsType[minio.ErrorResponse](err); ok {
		status := response.StatusCode
		isBusy := status == http.StatusRequestTimeout || status == http.StatusTooManyRequests
		if isBusy || slices.Contains(temporaryCodes, response.Code) {
			return false
		}
		isRefusal := status >= http.StatusMultipleChoices && status < http.StatusInternalServerError
		return isRefusal || status == http.StatusNotImplemented
	}

	errno, _ := errors.AsType[syscall.Errno](err)
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	isViolation := errors.Is(err, ErrWrongRange) || errors.Is(err, ErrUnrelatedKey) || errors.Is(err, ErrUnlistable)
	return IsStale(err) || IsDenied(err) || isUntrusted || isViolation || slices.Contains(permanentErrnos, errno)
}

// outageErrnos are what a network or FUSE file system returns while its server is away or failing over.
var outageErrnos = []syscall.Errno{
	syscall.EIO, syscall.ESTALE, syscall.ETIMEDOUT, syscall.ENOTCONN, syscall.ESHUTDOWN, syscall.EREMOTEIO,
	syscall.ECONNABORTED, syscall.ECONNREFUSED, syscall.ECONNRESET, syscall.EHOSTDOWN, syscall.EHOSTUNREACH,
	syscall.ENETDOWN, syscall.ENETUNREACH,
}

// IsUnavailable reports whether err suggests that a store's server is unreachable or busy. A full one is neither.
func IsUnavailable(err error) bool {
	if errno, ok := errors.AsType[syscall.Errno](err); ok && slices.Contains(outageErrnos, errno) {
		return true
	}

	response, isResponse := errors.AsType[minio.ErrorResponse](err)
	_, isUnanswered := errors.AsType[*url.Error](err)
	return (isResponse || isUnanswered) && !IsPermanent(err) && response.StatusCode != http.StatusInsufficientStorage
}
