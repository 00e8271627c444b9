package e2e

import "testing"

func TestJobServesProfilesOfWaits(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(0, `env BENCHFS_METRICS_LOCAL_HTTP=true benchfs run --mount fs -- sh -ec '
		(until [ -e end ]; do echo x >fs/a; sync fs/a; sleep 0.05; done) &
		await() { until curl -fsS --noproxy "*" "$@" | zcat | grep -aq benchfs/rpc; do sleep 0.2; done; }
		await "$(grep -o "http://localhost.*" log)debug/pprof/block?seconds=1"
		(cd scratch/*/node0; [ $(stat -c %a pprof.socket) = 600 ]
			await --unix-socket pprof.socket "http://mount/debug/pprof/block?seconds=1")
		touch end; wait $!'`)
}
