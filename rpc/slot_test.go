package rpc

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestReusedSlotKeepsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s slot
		for i := range 2 {
			q := &request{start: time.Now(), deadline: time.Now().Add(time.Minute)}
			time.Sleep(time.Second)
			err := s.wait(t.Context(), q)
			if late := time.Since(q.deadline); err == nil || late != 0 {
				t.Errorf("call %d ends %v after its deadline: %v", i, late, err)
			}
		}
	})
}
