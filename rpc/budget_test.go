package rpc

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestSmallBodyBehindLargeOneIsNoStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var transfers transferTracker
		transfers.begin(4 * minTransferRate)
		transfers.begin(1)
		time.Sleep(3 * time.Second)
		if transfers.stalled() {
			t.Error("the large body gets only the time for the small one")
		}
		transfers.end()
		transfers.end()
		transfers.begin(1)
		time.Sleep(3 * time.Second)
		if !transfers.stalled() {
			t.Error("a later small body gets the time for the large one")
		}
	})
}
