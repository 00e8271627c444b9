package chaos

import (
	"testing"

	"github.com/benchfs/benchfs/test/blockdev"
	"github.com/benchfs/benchfs/test/sandbox"
)

func TestMain(m *testing.M) {
	AgentMain()
	blockdev.Main()
	sandbox.Enter()
	m.Run()
}
