package fusefs

import (
	"testing"

	"github.com/benchfs/benchfs/internal/posix"
)

// A write report can raise a file's version between a link and its response. The link must not be
// counted again in directory attributes that already include it.
func TestLinkIsNotCountedTwice(t *testing.T) {
	const dir, linked = 2, 10
	var c dirCache
	finish := c.beginLink(dir, "name")
	d := c.dirs[dir]
	d.attr, d.baseVersion = posix.Attr{Size: 1, Version: linked}, linked
	if finish(&posix.Attr{Version: linked + 1}); d.baseVersion != 0 && d.attr.Size != 1 || len(d.recent) > 0 {
		t.Errorf("cached size = %d, with %d creates to replay", d.attr.Size, len(d.recent))
	}
}
