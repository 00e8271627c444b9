package main

import (
	"time"

	systemd "github.com/coreos/go-systemd/v22/daemon"
)

// notifySystemd sends an sd_notify(3) message, if the daemon runs under systemd. A failure must not
// stop the node; systemd detects missing messages through its own timeouts.
func notifySystemd(state string) { _, _ = systemd.SdNotify(false, state) }

// watchdogTicks returns a channel that ticks twice per watchdog timeout, or nil if the systemd
// watchdog is disabled.
func watchdogTicks() <-chan time.Time {
	timeout, err := systemd.SdWatchdogEnabled(false)
	if err != nil || timeout == 0 {
		return nil
	}
	return time.Tick(timeout / 2)
}
