package e2e

import "testing"

// Nothing is read before its name at the destination has gone, so no cache can stand in for a parked copy.
func TestReleasedFilesOutliveTheirNames(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "", `cd $H; mkdir out; for f in open away purged; do echo $f >out/$f; done`)

	j.runScript(0, "--drain out:/out --attach-fill none", `exec 3<out/open; rm out/open; mv out/away .
		rm $H/out/purged; mv out/purged out/renamed; echo new >out/new; benchfs drain wait
		[ "$(ls $H/out)" = new ]; [ "$(cat <&3)" = open ]; [ "$(cat away)" = away ]`)
	j.expect("log", "/out/purged', has been removed")
}
