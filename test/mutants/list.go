package main

var mutants = []mutant{
	{
		"the metadata's log is not synced", "metadata/logfile.go",
		"if err := f.Sync(); err != nil {\n\t\treturn err\n\t}\n\tif !f.named", "if !f.named",
		"./metadata", "TestPowerLossOfOneNode",
	},
	{
		"a new log file's name is not synced", "metadata/logfile.go",
		"if !f.named {", "if false {",
		"./metadata", "TestPowerLossBetweenLogFiles",
	},
	{
		"a node of an ephemeral cluster that ends in order does not sync its log", "metadata/volatile.go",
		"err := s.logs.diskLog.sync()", "err := error(nil)",
		"./metadata", "TestEphemeral",
	},
	{
		"a deposed leader answers reads", "metadata/read.go",
		"if err := s.confirm(ctx, l); err != nil", "if err := error(nil); l == nil || err != nil",
		"./metadata", "TestNoStaleRead",
	},
	{
		"a damaged log is cut at the damage", "metadata/frame.go",
		"return end, fmt.Errorf(\"%w at byte %d\", ErrDamaged, end)", "return end, nil",
		"./metadata", "TestDamagedLog",
	},
	{
		"a repeated command acts twice", "metadata/state/session.go",
		"return *o.result, true", "_ = o",
		"./metadata/state", "TestRepeatedCommandActsOnce",
	},
	{
		"checksums of file data are not compared", "chunkstore/extent/read.go",
		"good := crc32.Checksum(m.sector(i), castagnoli) == sums[i-r.first]", "good := crc32.Checksum(nil, castagnoli) == 0",
		"./chunkstore/extent", "TestDamageAfterKill",
	},
	{
		"file data is not synced", "chunkstore/extent/flush.go",
		"g.Go(d.Sync)", "_ = d",
		"./chunkstore/extent", "TestPowerLoss",
	},
	{
		"the index of chunks is not synced", "chunkstore/extent/flush.go",
		"errors.Join(s.log.file.Sync(), g.Wait())", "errors.Join(g.Wait())",
		"./chunkstore/extent", "TestPowerLoss",
	},
	{
		"a sync skips all chunks of a write but the first", "client/sync.go",
		"i <= last; i++", "i <= first; i++",
		"./client", "TestDirtyNamesEveryGroupTouched",
	},
	{
		"a write is answered before the other copies have it", "internal/replication/chain.go",
		"behind, err = t.pass(ctx, chain, r, c.body)\n\t\treturn err", "return nil",
		"./internal/replication", "TestExplore",
	},
	{
		"a repeated write acts twice", "internal/replication/once.go",
		"return 0, true, nil", "break",
		"./client", "TestRepeatedWriteActsOnce",
	},
	{
		"a target that was replaced answers reads", "internal/replication/replica.go",
		"if !t.cfg.Lease() {", "if false {",
		"./internal/replication", "TestExplore",
	},
	{
		"a member shows what others may not have", "internal/replication/chain.go",
		"t.setUnsure(r.Chunk, r.Version)\n\tc, stamp :=", "c, stamp :=",
		"./internal/replication", "TestExplore",
	},
	{
		"a member that is catching up gets no new changes", "internal/replication/chain.go",
		"slices.Concat(chain.Serving, chain.Syncing)\n\tswitch", "chain.Serving\n\tswitch",
		"./internal/replication", "TestExplore",
	},
	{
		"a member with an old copy keeps it", "internal/replication/chain.go",
		"err := t.repair(ctx, id, r, slices.Contains(chain.Serving, id)); err != nil {", "err := error(nil); err != nil && id > 0 {",
		"./internal/replication", "TestExplore",
	},
	{
		"a copy is removed before it is mended", "internal/replication/repair.go",
		"err = t.clear(ctx, one, extents, info.Length)\n\tif", "_ = t.order(ctx, one, wire.ChangeRemove, 0, 0, nil)\n\terr = t.clear(ctx, one, extents, info.Length)\n\tif",
		"./internal/replication", "TestExplore",
	},
	{
		"a member comes in though a change has not reached all", "internal/replication/sync.go",
		" && !s.isUnsure(mine.ID)", "",
		"./internal/replication", "TestExplore",
	},
	{
		"a copy that has moved is not flushed", "internal/replication/sync.go",
		"_, err = rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.SyncChunks,", "_ = any(",
		"./test/chaos", "TestMovedDataSurvivesPowerCut",
	},
	{
		"a member serves without the data of files that are yet to be made", "internal/replication/sync.go",
		"if !known {", "if false && !known {",
		"./internal/replication", "TestSyncWaitsForMetadata",
	},
	{
		"two heads give the same version", "internal/replication/replica.go",
		"uint64(e)<<32", "1<<32",
		"./internal/replication", "TestExplore",
	},
	{
		"a scrub reads the beginnings of chunks only", "internal/replication/scrub.go",
		"case errors.Is(err, io.EOF), errors.Is(err, chunkstore.ErrNotFound):", "case err == nil, errors.Is(err, io.EOF), errors.Is(err, chunkstore.ErrNotFound):",
		"./internal/replication", "TestScrub",
	},
	{
		"two copies lie in one domain", "internal/cluster/placement/balance.go",
		"x.Domain == y.Domain:\n\t\treturn 1", "x.Domain == y.Domain:\n\t\treturn 0",
		"./internal/cluster/placement", "TestBalanceApart",
	},
	{
		"locks outlive their session", "metadata/state/session.go",
		"c.endLocks(func(l lock) bool { return ended[l.session] })", "",
		"./metadata/state", "TestLocks",
	},
	{
		"a change does not wait until mounts have forgotten", "node/leases.go",
		"= append(l.waits[changeID{h.Session, h.Seq}], r)", "= nil",
		"./node", "TestRecall",
	},
	{
		"the new name of a file is not synced", "internal/vfs/vfs.go",
		"return fsys.SyncDir(filepath.Dir(name))", "return nil",
		"./internal/vfs", "TestWriteFileIsAllOrNothing",
	},
	{
		"checksums of data on the network are not compared", "transport/tcp/frame.go",
		"if sum != binary.LittleEndian.Uint32(trailer) {", "if false {",
		"./transport/tcp", "TestBadFrames",
	},
	{
		"damaged log entries are applied", "metadata/entry.go",
		" || binary.LittleEndian.Uint32(entry[headSum:]) != crc32.Checksum(entry[headCount:], castagnoli)", "",
		"./metadata", "TestDamagedEntry",
	},
	{
		"a log whose sync failed is trusted after a restart", "metadata/log.go",
		"err := f.again(b[written:f.end], written); err != nil", "written < 0",
		"./metadata", "TestFailedSync",
	},
	{
		"an index of chunks whose sync failed is trusted", "chunkstore/extent/replay.go",
		"l.file.WriteAt(l.at(proven)[:good-proven], int64(l.offset(proven)))", "0, error(nil)",
		"./chunkstore/extent", "TestLogAfterFailedFlush",
	},
	{
		"replaced sectors are used again a flush too early", "chunkstore/extent/rest.go",
		"flushes >= 2", "flushes >= 1",
		"./chunkstore/extent", "TestReplacedSectorsRest",
	},
	{
		"a log that has lost its end passes for one that a crash cut off", "internal/vfs/witness.go",
		"reached = n", "reached = 0",
		"./test/e2e", "TestLogLosesItsEnd",
	},
	{
		"a dump is loaded onto the copy that has most, not the newest", "node/survey.go",
		"h.served && h.newerThan(all[0])", "false",
		"./test/e2e", "TestLoadFindsTheNewest",
	},
	{
		"a change that was taken back is remembered as done", "chunkstore/past.go",
		"case next != nil && next.whole:", "case false:",
		"./internal/replication", "TestExplore",
	},
	{
		"data is not checked after a loss of power", "chunkstore/extent/replay.go",
		"return s.intact(r, remembered)", "return nil",
		"./chunkstore/extent", "TestPowerLoss",
	},
	{
		"a truncation is not flushed", "node/housekeeping.go",
		"if err == nil { // what the log calls done", "if false { //",
		"./test/chaos", "TestTruncationLasts",
	},
	{
		"old chunks of a node that was away count for a file's size", "node/meta.go",
		", Ignore: m.Unserved(t.ID, l.Replicas)", "",
		"./test/chaos", "TestTruncationLasts",
	},
	{
		"fsync does not wait for another one", "client/sync.go",
		"defer leave()", "leave()",
		"./test/e2e", "TestNoFlushNoSuccess",
	},
	{
		"nobody is told that a disk has refused the page cache", "node/identity.go",
		"n.who.Losses++", "",
		"./test/chaos", "TestDiskRefusesLater",
	},
	{
		"the cache keeps the first of two writes", "chunkstore/cache/cache.go",
		"epoch == begun+1", "epoch > begun",
		"./chunkstore/cache", "TestOvertakenWriteIsNotKept",
	},
	{
		"a leader with a full disk goes on leading", "node/housekeeping.go",
		"return n.meta.TransferLeadership(ctx)", "return nil",
		"./test/e2e", "TestLeaderIsFull",
	},
}
