package metadata

import (
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// newRaftLogger adapts log for hashicorp/raft and lowers each message by one level. The library's
// errors mostly concern unreachable peers, and its info messages are election steps whose outcome
// the service logs itself. Messages are sampled so that an unreachable peer is reported a few times
// per minute, not on every heartbeat.
func newRaftLogger(log *zap.Logger) hclog.Logger {
	l := hclog.NewInterceptLogger(&hclog.LoggerOptions{Name: "raft", Level: hclog.Off, Output: io.Discard})
	log = log.Named("raft")
	sampled := func(c zapcore.Core) zapcore.Core { return zapcore.NewSamplerWithOptions(c, time.Minute, 3, 0) }
	l.RegisterSink(&raftSink{log, log.WithOptions(zap.WrapCore(sampled))})
	return l
}

type raftSink struct{ debug, log *zap.Logger }

// Accept implements [hclog.SinkAdapter].
func (s *raftSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	to := zapcore.DebugLevel
	log := s.debug
	switch {
	case slices.ContainsFunc(args, isClosedLocally):
	case level == hclog.Error:
		to = zapcore.WarnLevel
		log = s.log
	case level == hclog.Warn:
		to = zapcore.InfoLevel
		log = s.log
	}
	entry := log.Check(to, msg)
	if entry == nil {
		return
	}
	fields := make([]zap.Field, 0, len(args)/2)
	for i := 0; i+1 < len(args); i += 2 {
		fields = append(fields, zap.String(fmt.Sprint(args[i]), formatLogValue(args[i+1])))
	}
	entry.Write(fields...)
}

// isClosedLocally reports whether v is the error from a connection that this node has closed, as it
// does in every clean shutdown.
func isClosedLocally(v any) bool {
	err, _ := v.(error)
	return errors.Is(err, net.ErrClosed) || errors.Is(err, raft.ErrTransportShutdown)
}

func formatLogValue(v any) string {
	if f, ok := v.(hclog.Format); ok && len(f) > 0 {
		return fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
	}
	return fmt.Sprint(v)
}
