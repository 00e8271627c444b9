// Package readahead detects sequential reads of a file and prefetches what follows, in bounded memory. Its caller
// supplies the I/O and says which version of the file is current.
//
// A program that reads a file in small steps would wait for one round trip each, and use one target at a time. But many
// ranks share a client, and often read only a slice or every n-th record of a file, so eager prefetching would multiply
// the traffic. Each handle therefore has a [Window], which observes all its reads. Once they form a dense run, it reads
// blocks ahead in the background, in proportion to the length of the run and within its share of the [Pool].
//
// A block is used only under the version of the file at which it was requested. A reader never waits for memory, and
// must be ready to read for itself whatever the window does not supply.
package readahead
