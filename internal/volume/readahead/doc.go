// Package readahead detects sequential reads of a file and prefetches what follows, in bounded memory. Its caller
// supplies the I/O and says which version of the file is current. See docs/decisions/0050-readahead-per-file.md.
//
// A program that reads a file in small steps would wait for one round trip each, and use one target at a time. But many
// ranks share a client, and often read only a slice or every n-th record of a file, so eager prefetching would multiply
// the traffic.
//
// Each open file has one [Window], which observes the reads of all its handles. A handle alone would show no pattern:
// the kernel's page cache belongs to the file, and asks for each page through whichever handle needs it first. The
// window's policy sorts the reads into streams and decides which blocks to hold, without locks, clocks or I/O. The
// window reads those blocks in the background, within its share of the [Pool].
//
// A block is used only under the version of the file at which it was requested. A reader never waits for memory, and
// must be ready to read for itself whatever the window does not supply.
package readahead
