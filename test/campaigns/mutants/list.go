package main

var mutants = []mutant{
	{
		"the drain publishes a snapshot from after the end of a mount", "internal/job/launch/outputs.go",
		"CheckMounts: o.g.checkSnapshot,", "",
		"./test/e2e", "TestEndOfMountStopsTheJob",
	},
	{
		"a node that was silent is finalized without a look at its writers", "internal/job/launch/finalize.go",
		"if s.endings[n].silent {\n\t\tif err", "if false {\n\t\tif err",
		"./internal/job/launch", "TestSilentNodeKeepsItsWriters",
	},
	{
		"a candidate does not confirm a late majority", "internal/job/launch/claim.go",
		"if c == claimWon {", "if false {",
		"./internal/job/launch", "TestSeekMajorityAfterOutage",
	},
	{
		"the wait for writers names a limit that does not apply", "internal/job/launch/finalize.go",
		"if !s.g.isWhole() && !s.isAwaitingCommands() && timeout > s.degradedLimit {", "if false {",
		"./internal/job/launch", "TestWaitForWritersNamesItsLimit",
	},
	{
		"an instance's early answer counts for all of the wait for another", "internal/job/launch/rendezvous/server.go",
		" && time.Since(s.heard) <= control.LostAfter", "",
		"./internal/job/launch/rendezvous", "TestOutcomeUnderRandomOutages",
	},
	{
		"a failed writeback of mapped pages is not recorded", "internal/mount/fusefs/write.go",
		"f.cfg.Volume.RecordLostPages(ctx, h.Ino(), err)", "",
		"./test/e2e", "TestLostChangesFailTheJob",
	},
	{
		"readers do not wait for a stranded buffer", "node/metaserver/writers.go",
		"slices.Concat(f.Holders, f.Stranded)", "f.Holders",
		"./test/campaigns/chaos", "TestBufferedWritesAtPowerLoss",
	},
	{
		"discarded writes leave no suspect", "internal/volume/writer.go",
		"r.Discarded = w.discarded", "",
		"./internal/job/drain/round", "TestMountLossesOutliveMounts",
	},
	{
		"a commit replaces the copy of a released file", "internal/job/drain/release/stash.go",
		"return stashed, s.redirect(ctx, files, to)", "return stashed, nil",
		"./internal/job/drain/round", "TestInterruptedStashing",
	},
	{
		"a gap in a released file is a hole", "internal/volume/chunkio/read.go",
		"if attr.Released {\n", "if false {\n",
		"./internal/volume", "TestReleasedFileMatchesModel",
	},
	{
		"a read of a released file trusts a replaced stub", "internal/volume/released.go",
		" && now.Stub == info.Stub", "",
		"./internal/volume", "TestReleasedFileMatchesModel",
	},
	{
		"a seek misses that the file has been released", "internal/volume/ranges.go",
		"after.Generation == a.Generation", "after.Ino == a.Ino",
		"./internal/volume", "TestReleaseDuringSeekAndCopyMakesNoHole",
	},
	{
		"the fetch of a released file trusts a replaced stub", "internal/volume/fetch.go",
		"if now == stub {", "if true {",
		"./internal/volume", "TestReleasedFileMatchesModel",
	},
	{
		"the fetch of a released file is not synced", "internal/volume/fetch.go",
		"err = c.File.Dirty.Flush(ctx, &losses)", "",
		"./internal/volume", "TestFailedFetchLeavesFileReleased",
	},
	{
		"on full disks, an unlinked but open file loses its copy", "internal/job/drain/release/stubs.go",
		"if !f.Gone {", "if f.Attr.Nlink > 0 {",
		"./test/campaigns/drainoracle", "TestKills",
	},
	{
		"on full disks, a file reads as the one that it was swapped with", "internal/job/drain/round/release.go",
		"range f.Names {\n\t\t\tstubs.Collect", "range f.Names[:0] {\n\t\t\tstubs.Collect",
		"./test/campaigns/drainoracle", "TestKills",
	},
	{
		"on full disks, a writer does not wait for the drain", "node/chunkserver/credit.go",
		"case !l.draining,", "case true,",
		"./test/campaigns/drainoracle", "TestKills",
	},
	{
		"the Raft log is not synced", "metadata/raftstore/segment.go",
		"if err := f.Sync(); err != nil {", "if err := error(nil); err != nil {",
		"./metadata", "TestPowerLossOfOneNode",
	},
	{
		"garbage collection ignores opens that a mount has not reported yet", "node/metaserver/caps/table.go",
		"h.caps.Has(wire.CapOpen) || h.pending != nil", "h.caps.Has(wire.CapOpen)",
		"./test/e2e", "TestLocalOpenPinsFile",
	},
	{
		"a shadow's sectors are reused", "chunkstore/extent/mutation.go",
		"range s.shadows.withhold(c, runs) {", "range runs {",
		"./chunkstore/extent", "TestShadowsMatchModel",
	},
	{
		"a truncation leaves no shadow", "node/chunkserver/files.go",
		"t.shadows.preserve(id, r.Token)", "",
		"./node/chunkserver", "TestSnapshotSurvivesTruncation",
	},
	{
		"a head that lags makes no shadow", "node/chunkserver/shadows.go",
		"before-1 > v.version || ", "",
		"./internal/volume/snapshot", "TestLaggingNodePreservesChunks",
	},
	{
		"a restarted head takes a missing shadow for no change", "node/chunkserver/held.go",
		"case headSince > of.Epoch:", "case headSince > e:",
		"./node/chunkserver", "TestMissingShadowIsAnError",
	},
	{
		"a read does not notice a shadow that was made meanwhile", "node/chunkserver/held.go",
		"contents, found = t.shadows.find(r.Chunk, r.AsOf.Snapshot)", "",
		"./node/chunkserver", "TestWriteDuringReadOfSnapshot",
	},
	{
		"a full target takes the space of shadows, but not of held files", "node/chunkserver/held.go",
		"if !errors.Is(err, syscall.ENOSPC) {", "if err != nil || !errors.Is(err, syscall.ENOSPC) {",
		"./internal/volume/snapshot", "TestProgramTakesSpaceOfSnapshot",
	},
	{
		"a late unlink removes a file that another client has modified", "metadata/state/batch.go",
		"if !undisturbed {", "if !undisturbed && c.op == nil {",
		"./test/e2e", "TestQueuedCallsOfPausedMount",
	},
	{
		"a new leader ignores the names that an earlier one has reserved", "node/metaserver/leader.go",
		"l.caps.InheritShares(st.ListShares())", "l.caps.InheritShares(nil)",
		"./internal/volume", "TestQueuedCreateSurvivesFailover",
	},
	{
		"others keep a name that has been reserved", "node/metaserver/caps/reservations.go",
		"c.revokeFile(other, d, child.Ino)", "_ = other",
		"./internal/volume", "TestQueuedChangesAreVisible",
	},
	{
		"the recall of a name does not wait for its commit", "internal/volume/session/delegation.go",
		"return d.queue.await(ctx, b.done, route.Forever)", "return nil",
		"./internal/volume", "TestSharedNamesMatchModel",
	},
	{
		"a name that is granted again still counts as swept", "node/metaserver/caps/reservations.go",
		"t.reserved.unsweep(d)", "",
		"./node/metaserver/caps", "TestGrantEndsSweepOfName",
	},
	{
		"a reserved name is revoked again by its commit", "node/metaserver/caps/reservations.go",
		"r.cleared = true", "r.cleared = false",
		"./internal/volume", "TestRecallByLookupWaitsForNoTimer",
	},
	{
		"a delegation is returned under a write in progress", "internal/volume/delegation/report.go",
		"if d.active == 0 {", "if true {",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"the last close is reported under a call in progress", "internal/volume/delegation/report.go",
		"} else if r.Closes > 0 {", "} else if false {",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a grant is used after the last close has ended it", "internal/volume/delegation/report.go",
		"d.stop(d.grant.ID)", "",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a write during a commit counts as committed", "internal/volume/delegation/report.go",
		"r.Modified && !d.attrs.unreported", "r.Modified",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a failed write does not abort its delegation", "internal/volume/delegation/mutation.go",
		"d.failed = true", "",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a write is recorded under an abandoned grant", "internal/volume/delegation/mutation.go",
		"m.Grant.ID <= d.abandoned", "false",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a recall is not woken by the last write", "internal/volume/delegation/mutation.go",
		"return actions | Wake", "return actions",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a delegation keeps its size across a truncation", "internal/volume/delegation/delegation.go",
		"d.attrs.startGeneration()", "",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a shared log seems to end with a full chunk", "internal/volume/chunkio/mutation.go",
		"r.Length >= int64(f.layout.ChunkBytes)", "false",
		"./internal/volume", "TestReopenedLogMatchesModel",
	},
	{
		"a write is buffered during a recall", "internal/volume/delegation/buffering.go",
		"d.right.suspensions > 0", "false",
		"./internal/volume/delegation", "TestRandomEvents",
	},
	{
		"a late response restores the right to buffer", "internal/volume/delegation/buffering.go",
		"r.recalls != q.recalls", "false",
		"./internal/volume/delegation", "TestScripts",
	},
	{
		"an append is buffered below the end of the file", "internal/volume/delegation/buffering.go",
		"w.Appends && w.Off != d.EOF()", "false",
		"./internal/volume/delegation", "TestScripts",
	},
	{
		"a recall gets between the parts of an append", "internal/volume/delegation/recall.go",
		"inUse && d.appends.split != 0", "false",
		"./internal/volume/delegation", "TestScripts",
	},
	{
		"a write joins a buffer that has left its table", "internal/volume/writeback/buffer.go",
		"b.stranded || b.retired", "b.stranded",
		"./internal/volume/writeback", "TestRetiredBufferRefusesWrites",
	},
	{
		"a grouped write is dated when it is stored", "internal/volume/writeback/buffer.go",
		"all[i].Mtime = b.groupedAt", "",
		"./internal/volume", "TestGroupedFilesAreWholeOrAbsent",
	},
	{
		"a full disk refuses a grouped write", "internal/volume/writeback/buffer.go",
		"all[i].UseReserve = b.isGrouped()", "",
		"./internal/volume", "TestGroupedFilesFitOnFullDisk",
	},
	{
		"a create is committed although its grouped write is lost", "internal/volume/session/queue.go",
		"b.unstored = b.data.Store(", "b.data.Store(",
		"./internal/volume", "TestGroupedFilesAreWholeOrAbsent",
	},
	{
		"a prefetched file is used after it has changed", "internal/volume/readahead.go",
		"now.Attr.DataVersion != f.attr.DataVersion", "false",
		"./test/e2e", "TestSmallFilePrefetch",
	},
	{
		"a lock delegation is returned without its locks", "internal/volume/locks/delegation.go",
		"if !send(&l) {", "if false && !send(&l) {",
		"./test/e2e", "TestDelegatedLocksMatchLinux",
	},
	{
		"a lost lock delegation goes unnoticed", "internal/volume/locks/lost.go",
		"} else if o.sessions == nil {", "} else if false {",
		"./test/e2e", "TestDelegatedLocksAcrossExpiry",
	},
	{
		"an open gets what was prefetched before a write", "internal/volume/readahead.go",
		" = h.f.dataVersion.Load()", " = 0",
		"./internal/volume", "TestUnseenWriterVoidsReadahead",
	},
	{
		"readahead outlives a change of the file", "internal/volume/readahead.go",
		" = e.Attr.DataVersion", " = 0",
		"./internal/volume", "TestUnseenWriterVoidsReadahead",
	},
	{
		"reconciling cuts off an unreplicated write", "node/replication/target.go",
		"t.locks.acquire(ctx, at.Chunk, mut.isAppend())", "new(chunkLocks).acquire(ctx, at.Chunk, mut.isAppend())",
		"./node/replication", "TestUnreplicatedWriteSurvivesRecovery",
	},
	{
		"a refused retry is served with its own paths", "node/metaserver/restrict.go",
		"return errRefusedRetry", "return nil",
		"./node/metaserver", "TestForgedRetryGetsOnlyTheStoredResult",
	},
	{
		"an append ignores those of other clients", "node/replication/append.go",
		"max(mut.off, info.Length)", "max(mut.off, info.Length*0)",
		"./test/campaigns/chaos", "TestSharedAppends",
	},
	{
		"the retry of an append returns a wrong offset", "node/replication/append.go",
		"id.AppendedAt = mut.off", "id.AppendedAt = 0",
		"./test/campaigns/chaos", "TestSharedAppendsKeepTheirOffsets",
	},
	{
		"an eviction keeps the names of its inodes", "internal/volume/metacache/cache.go",
		"e.named && r.Evicts(e.ino)", "e.named && false",
		"./internal/volume/metacache", "TestEvictionDropsNames",
	},
	{
		"a listing does not cover its files", "node/metaserver/caps/conflicts.go",
		"h.covers >= m.Previous &&", "false &&",
		"./internal/volume", "TestCachesMatchModel",
	},
	{
		"a lease begins without the revocations before it", "internal/volume/session/renewal.go",
		"s.Stream.receive(&r.StreamReply)", "",
		"./internal/volume", "TestCachesMatchModel",
	},
	{
		"a mount removes a file before it reports its own open", "internal/volume/session/renewal.go",
		"if !s.Opens.hasUnreported(ino) {", "if true {",
		"./internal/volume", "TestUnreportedOpenPinsFile",
	},
	{
		"a positioned write leaves append-only delegations alone", "metadata/state/indexed.go",
		"w.grant.Exclusive || w.grant.AppendOnly", "w.grant.Exclusive",
		"./metadata/state", "TestPositionedWriteRecallsAppenders",
	},
	{
		"the directory is not synced after creating a log segment", "metadata/raftstore/segment.go",
		"if !f.dirSynced {", "if false {",
		"./metadata", "TestPowerLossBetweenSegments",
	},
	{
		"an ephemeral node does not sync its log on clean shutdown", "metadata/raftstore/nosync.go",
		"err := s.diskLog.sync()", "err := error(nil)",
		"./metadata", "TestEphemeral",
	},
	{
		"a deposed leader serves reads", "metadata/read.go",
		"if err := s.Raft.confirmLeadership(ctx, l); err != nil", "if err := error(nil); l == nil || err != nil",
		"./metadata", "TestNoStaleRead",
	},
	{
		"a corrupt Raft log is silently truncated", "metadata/raftstore/record.go",
		"return end, fmt.Errorf(\"%w at byte %d\", ErrCorrupt, end)", "return end, nil",
		"./metadata/raftstore", "TestCorruptFrame",
	},
	{
		"a retried command is applied twice", "metadata/state/session.go",
		"return *o.result, true", "_ = o",
		"./metadata/state", "TestRetryIsIdempotent",
	},
	{
		"chunk checksums are not verified on read", "chunkstore/extent/read.go",
		"good := found[i-r.first] == sums[i-r.first]",
		"good := len(found) > 0",
		"./chunkstore/extent", "TestCorruptionAfterKill",
	},
	{
		"checksum blocks are not verified", "chunkstore/extent/read.go",
		"doBuffered(list) == nil && buf.verify(id, plan) == nil", "doBuffered(list) == nil",
		"./chunkstore/extent", "TestCorruptionAfterSpill",
	},
	{
		"a rollback loses the flush mark", "chunkstore/extent/replay.go",
		"Kind: kindFlushMark, Flushed: durable", "Kind: kindFlushMark",
		"./chunkstore/extent", "TestRollbackKeepsFlushMark",
	},
	{
		"chunk data is not synced", "chunkstore/extent/flush.go",
		"g.Go(d.Sync)", "_ = d",
		"./chunkstore/extent", "TestPowerLoss",
	},
	{
		"the chunk journal is not synced", "chunkstore/extent/flush.go",
		"errors.Join(s.journal.file.Sync(), g.Wait())", "errors.Join(g.Wait())",
		"./chunkstore/extent", "TestPowerLoss",
	},
	{
		"fsync covers only the first chunk of a write", "internal/volume/chunkio/dirty.go",
		"ino, first, last, count", "ino, first, min(first, last), count",
		"./internal/volume/chunkio", "TestDirtySetCoversWrittenGroups",
	},
	{
		"a write is acknowledged without being replicated", "node/replication/chain.go",
		"reply, err = t.forward(ctx, chain, r, mut.body)\n\t\treturn err", "return nil",
		"./node/replication", "TestExplore",
	},
	{
		"the head applies a write that a member may refuse", "node/replication/chain.go",
		"r.UseReserve || !mut.isRefusable() {", "true {",
		"./node/replication", "TestRefusedWriteIsOnNoMember",
	},
	{
		"a refused write stays on the members that applied it", "node/replication/refusal.go",
		"range chain.Serving[1:]", "range chain.Serving[:0]",
		"./node/replication", "TestRefusedWriteIsOnNoMember",
	},
	{
		"a commit exposes a later pipelined write", "node/replication/commit.go",
		"if t.dirty[r.Chunk] == r.Version {", "if true {",
		"./node/replication", "TestPipelineStaysDirty",
	},
	{
		"a retried write is applied twice", "node/replication/dedup.go",
		"return 0, true, nil", "break",
		"./client", "TestRetriedWriteAppliesOnce",
	},
	{
		"a target with an expired lease serves reads", "node/replication/target.go",
		"if !t.cfg.HasLease() {", "if false {",
		"./node/replication", "TestExplore",
	},
	{
		"a deposed head acknowledges the retry of a failed write", "node/replication/target.go",
		"if clean, err := t.isClean(at, chain.Epoch); clean || err != nil {\n\t\treturn err",
		"if !t.isDirty(at.Chunk) {\n\t\treturn nil",
		"./node/replication", "TestExplore",
	},
	{
		"a deposed head exposes a failed write", "node/replication/target.go",
		"clean, err := t.isClean(at, chain.Epoch)\n", "clean := !t.isDirty(at.Chunk)\n",
		"./node/replication", "TestDeposedHeadExposesNoFailedWrite",
	},
	{
		"a rebalance drops a replica that still serves reads", "internal/model/placement/chains.go",
		"g.Syncing = slices.Concat(g.Syncing, leaving)", "_ = leaving",
		"./node/replication", "TestExplore",
	},
	{
		"a replica leaves before it has the map", "node/replication/leave.go",
		"Epoch: m.Epoch, After: maxChunkID", "After: maxChunkID",
		"./node/replication", "TestMemberLeavesOnceItHasTheMap",
	},
	{
		"local clients keep reading a failed target", "node/chunkserver/target.go",
		"t.invalidateLocations()", "",
		"./node/chunkserver", "TestFailedTargetEndsShortCircuitReads",
	},
	{
		"a node is removed while it has a lease", "node/cluster/detector.go",
		"if time.Since(h.last) < timing.MinDownAfter {", "if time.Since(h.last) < 0*timing.MinDownAfter {",
		"./node/cluster", "TestRemovalOutwaitsLease",
	},
	{
		"a replica serves uncommitted data", "node/replication/chain.go",
		"t.markDirty(r.Chunk, r.Version)\n\tmut :=", "mut :=",
		"./node/replication", "TestExplore",
	},
	{
		"writes are not forwarded to a resyncing replica", "node/replication/chain.go",
		"chain.Writers()\n\tswitch", "chain.Serving\n\tswitch",
		"./node/replication", "TestExplore",
	},
	{
		"a stale replica is not repaired", "node/replication/chain.go",
		"for _, id := range stale {", "for _, id := range stale[:0] {",
		"./node/replication", "TestExplore",
	},
	{
		"a replica is removed before it is repaired", "node/replication/repair.go",
		"err = t.copyShape(ctx, step, extents, info.Length)\n\tif",
		"_ = t.sendRepairStep(ctx, step, wire.ChangeRemove, 0, 0, nil)\n" +
			"\terr = t.copyShape(ctx, step, extents, info.Length)\n\tif",
		"./node/replication", "TestExplore",
	},
	{
		"resync skips chunks with uncommitted writes", "node/replication/resync.go",
		"ids = slices.AppendSeq(ids, maps.Keys(s.dirty))", "",
		"./node/replication", "TestExplore",
	},
	{
		"resynced chunks are not flushed", "node/replication/resync.go",
		"_, err = rpc.Call(ctx, s.cfg.Peers, s.m.Addr(s.to), wire.SyncChunks,", "_ = any(",
		"./test/campaigns/chaos", "TestMovedDataSurvivesPowerCut",
	},
	{
		"resync omits the data of pending creates", "node/replication/resync.go",
		"case f.Pending:", "case false:",
		"./node/replication", "TestResyncWaitsForMetadata",
	},
	{
		"resync relies on layouts from before a restore", "node/replication/catalog.go",
		"if c.layoutEpoch != m.LayoutEpoch {", "if false {",
		"./node/replication", "TestCatchUpAfterLayoutEpoch",
	},
	{
		"a resync counts although its member has restarted since", "metadata/state/cluster.go",
		"next.restartResyncs()", "",
		"./metadata/state", "TestSyncedAcrossRestart",
	},
	{
		"heads of different epochs assign the same version", "node/replication/target.go",
		"uint64(e)<<epochShift", "1<<32",
		"./node/replication", "TestExplore",
	},
	{
		"versions are reused after a chunk's first write was rolled back", "node/replication/rollback.go",
		"max(t.removals[locateSlot(at)], version)", "0",
		"./node/replication", "TestRollbackOfFirstWrite",
	},
	{
		"a delayed first write restores a chunk that was rolled back", "node/replication/chain.go",
		"r.Version <= t.lastRemoval(&r.ChunkAddr)", "false",
		"./node/replication", "TestRollbackOfFirstWrite",
	},
	{
		"a deposed head continues its successor's versions", "node/replication/target.go",
		"t.recheckEpoch(at, e); err != nil {\n\t\treturn false", "error(nil); err != nil {\n\t\treturn false",
		"./node/replication", "TestDeposedHeadAssignsNoVersion",
	},
	{
		"scrub reads only the start of each chunk", "node/replication/scrub.go",
		"case errors.Is(err, io.EOF), errors.Is(err, chunkstore.ErrNotFound):",
		"case err == nil, errors.Is(err, io.EOF), errors.Is(err, chunkstore.ErrNotFound):",
		"./node/replication", "TestScrub",
	},
	{
		"two replicas are placed in one failure domain", "internal/model/placement/topology.go",
		"return x.Domain == y.Domain", "return x.Node == y.Node",
		"./internal/model/placement", "TestBalanceFailureDomains",
	},
	{
		"locks are not released when their session ends", "metadata/state/session.go",
		"c.endLocks(ended, c.Session == 0)", "",
		"./metadata/state", "TestLocks",
	},
	{
		"a mount confirms a removal that its kernel has not applied", "internal/mount/fusefs/kcache/dentries.go",
		"invalidation{name: lastRemoval}", "invalidation{name: lastRemoval, onlyIfLent: true}",
		"./internal/mount/fusefs/kcache", "TestRemovalIsConfirmedByDirectoryLock",
	},
	{
		"a metadata change does not wait for revocations", "node/metaserver/stream.go",
		"l.awaitAll(ctx, outstanding)", "l.awaitAll(ctx, nil)",
		"./internal/volume", "TestChangeWaitsForLateRevocation",
	},
	{
		"the directory is not synced after an atomic file write", "internal/base/vfs/vfs.go",
		"return fsys.SyncDir(filepath.Dir(name))", "return nil",
		"./internal/base/vfs", "TestWriteFileIsAtomic",
	},
	{
		"certificate chains are verified from the leaf up", "internal/base/auth/credentials.go",
		"if _, err := c.Verify(options); err == nil {", "if true {",
		"./internal/base/auth", "TestChainIsVerifiedFromTheRoot",
	},
	{
		"TCP payload checksums are not verified", "transport/tcp/frame.go",
		"if sum != binary.LittleEndian.Uint32(trailer) {", "if false {",
		"./transport/tcp", "TestBadFrames",
	},
	{
		"corrupt log entries are applied", "metadata/entry.go",
		" ||\n\t\tbinary.LittleEndian.Uint32(entry[checksumOffset:]) != crc32.Checksum(entry[countOffset:], " +
			"castagnoli)", "",
		"./metadata", "TestCorruptEntry",
	},
	{
		"the Raft log tail is not rewritten after a failed sync", "metadata/raftstore/log.go",
		"err := f.rewriteTail(b[lastWrite:f.end], lastWrite); err != nil", "lastWrite < 0",
		"./metadata", "TestFailedSync",
	},
	{
		"the chunk journal is not rewritten after a failed sync", "chunkstore/extent/replay.go",
		"l.file.WriteAt(l.bytesFrom(durable)[:good-durable], int64(l.offset(durable)))", "0, error(nil)",
		"./chunkstore/extent", "TestJournalAfterFailedFlush",
	},
	{
		"replaced sectors are reused one flush too early", "chunkstore/extent/deferredfree.go",
		"flushes >= 2", "flushes >= 1",
		"./chunkstore/extent", "TestReplacedSectorsFreedAfterTwoFlushes",
	},
	{
		"loss of synced log entries is mistaken for a torn write", "internal/base/vfs/marker.go",
		"offset = n", "offset = 0",
		"./test/e2e", "TestTruncatedRaftLog",
	},
	{
		"loading a dump selects the oldest replica", "node/backup/merge.go",
		"i.Version > r.version", "i.Version < r.version",
		"./node/backup", "TestRankTargetsByNewestReplicas",
	},
	{
		"a rolled-back write stays in the request history", "internal/model/chunkmeta/history.go",
		"case next != nil && next.replace:", "case false:",
		"./node/replication", "TestExplore",
	},
	{
		"chunk data is not verified after a power failure", "chunkstore/extent/replay.go",
		"return s.verifyRecordData(r, sameMount)", "return nil",
		"./chunkstore/extent", "TestPowerLoss",
	},
	{
		"size recovery covers the gaps of unfinished writes", "node/metaserver/filedata.go",
		"End: found.Written.End,", "End: found.End,",
		"./test/campaigns/chaos", "TestStalledWriteLeavesNoGap",
	},
	{
		"chunks are discarded before their node has logged the command", "metadata/progress.go",
		"term) >= index", "term) >= index*0",
		"./test/campaigns/chaos", "TestForcedQuorumKeepsSurvivorsData",
	},
	{
		"a node that returns after a forced quorum reports no loss", "metadata/superseded.go",
		"if err := report(cmd); err != nil", "if err := error(nil); cmd == nil",
		"./test/campaigns/chaos", "TestForcedQuorumRecordsDiscardedData",
	},
	{
		"a truncation is not flushed", "node/metaserver/filedata.go",
		"Sync: true,", "",
		"./test/campaigns/chaos", "TestTruncateIsDurable",
	},
	{
		"targets accept obsolete fencing tokens", "node/chunkserver/fence.go",
		"case token < f.floor:", "case false:",
		"./client", "TestLateFenceHasNoEffect",
	},
	{
		"fsync does not wait for a concurrent flush", "internal/volume/chunkio/dirty.go",
		"defer func() { <-d.flushing }()", "<-d.flushing",
		"./test/e2e", "TestSyncWaitsForFlush",
	},
	{
		"data lost to a writeback error is not reported", "node/cluster/identity.go",
		"i.record.Losses++", "",
		"./test/campaigns/chaos", "TestKernelWritebackError",
	},
	{
		"unsynced ranges are not verified after a power failure", "metadata/state/cluster.go",
		"c.handlePowerLoss(next.MarkRebooted(next.rebooted))", "next.MarkRebooted(next.rebooted)",
		"./test/campaigns/chaos", "TestUnsyncedDataAtPowerLoss",
	},
	{
		"a writer resumes without reporting what a power failure may have destroyed", "metadata/state/write.go",
		"case w.lost.id != 0:", "case false:",
		"./metadata/state", "TestLostWriterReportsBeforeResuming",
	},
	{
		"an undone overwrite is not recorded as lost", "metadata/state/unsynced.go",
		"range m.Undone {", "range m.Undone[:0] {",
		"./test/campaigns/chaos", "TestOverwriteAtPowerLoss",
	},
	{
		"reads after a power failure do not wait for a slow writer's report", "node/metaserver/loss.go",
		"len(silent) == 0", "len(silent) >= 0",
		"./test/campaigns/chaos", "TestOverwriteAtPowerLoss",
	},
	{
		"a reader trusts a size from before a truncation", "internal/volume/chunkio/read.go",
		"got.generation > f.Generation", "false",
		"./test/campaigns/chaos", "TestStaleSizeHidesUnfinishedAppend",
	},
	{
		"an unlock hides the loss of its transaction", "internal/volume/locks/table.go",
		"if t.env.LostOps.Load() != tx.lostOps {", "if false {",
		"./internal/volume", "TestUnlockReportsLostTransaction",
	},
	{
		"a directory is moved below its former child", "internal/mount/fusefs/moves.go",
		"t.addFormerParentLocked(n, old.name.Dir)", "",
		"./internal/mount/fusefs", "TestDirectoryIsNotMovedBelowItsFormerChild",
	},
	{
		"a lost lock stops all users of a mount", "internal/volume/locks/lost.go",
		"if known && uid != o.uid", "if !known && uid != o.uid",
		"./test/e2e", "TestLostLockStopsItsHolder",
	},
	{
		"pages modified under a lost lock are written back after the unlock", "internal/mount/fusefs/locks.go",
		"f.flushBeforeUnlock(ctx, in.Pid)", "",
		"./test/e2e", "TestLostLockDiscardsMappedPages",
	},
	{
		"a lock is refused although its file is closed", "internal/volume/locks/closed.go",
		"o.mayBeClosed = true", "o.mayBeClosed = false",
		"./internal/volume/locks", "TestLockOfClosedFileEndsBeforeConflictIsReported",
	},
	{
		"a twin is freed while its page is being written back", "internal/mount/fusefs/kcache/twinpool.go",
		"return n.conn.AwaitBackground(ctx, n.node)", "return nil",
		"./internal/mount/fusefs/kcache", "TestSmallPoolKeepsAllStores",
	},
	{
		"a twin is freed although its page has been read again", "internal/mount/fusefs/kcache/twins.go",
		"s.evicting = false", "",
		"./internal/mount/fusefs/kcache", "TestSmallPoolKeepsAllStores",
	},
	{
		"a file's size grows over the padding of a cached page", "internal/mount/fusefs/kcache/io.go",
		"mustResize = p.mustResizeFor(w, end)", "mustResize = false",
		"./test/integration/posix", "TestMountScripts",
	},
	{
		"a page read is padded below the kernel's size", "internal/mount/fusefs/kcache/io.go",
		"ok = end >= settled.size.reported && p.mayPad(r, end)", "ok = p.mayPad(r, max(end, p.size.highest()))",
		"./test/integration/posix", "TestUnconfirmedTruncationFailsRead",
	},
	{
		"a short read of a later page overtakes an answered one", "internal/mount/fusefs/kcache/io.go",
		"delay = p.ceiling.appliedAt - now", "delay = 0",
		"./internal/mount/fusefs/kcache", "TestKnownRacesAfterDiscardedSize",
	},
	{
		"a size that a short read has overtaken counts as applied", "internal/mount/fusefs/kcache/pages.go",
		"p.isDisturbed(r.began) || p.ceiling.overtakes(r, size) ||", "p.isDisturbed(r.began) ||",
		"./internal/mount/fusefs/kcache", "TestKnownRacesAfterDiscardedSize",
	},
	{
		"a write or an eviction disturbs a short read", "internal/mount/fusefs/kcache/size.go",
		"delay = p.ceiling.appliedAt - now", "delay = 0",
		"./internal/mount/fusefs/kcache", "TestKnownRacesAfterDiscardedSize",
	},
	{
		"a recall disturbs a short read", "internal/mount/fusefs/kcache/attrs.go",
		"if now < n.pages.ceiling.appliedAt {", "if false {",
		"./internal/mount/fusefs/kcache", "TestKnownRacesAfterDiscardedSize",
	},
	{
		"a short read overtakes the size in a setattr", "internal/mount/fusefs/kcache/pages.go",
		"as long as it lasts.\n\tif p.shrink.uncertain {", "as long as it lasts.\n\tif false {",
		"./internal/mount/fusefs/kcache", "TestKnownRacesAfterDiscardedSize",
	},
	{
		"a getattr goes back to an older version", "internal/mount/fusefs/kcache/pages.go",
		"return c.stamp.version > a.DataVersion", "return false",
		"./internal/mount/fusefs/kcache", "TestGetattrOvertakenByAnotherStartsOver",
	},
	{
		"a getattr sends a size that it knows to be outdated", "internal/mount/fusefs/kcache/pages.go",
		"if !r.mayRefetch() {", "if true {",
		"./test/integration/posix", "TestSeekOvertakenByRemoteTruncation",
	},
	{
		"an old kernel revives recalled attributes", "internal/mount/fusefs/kcache/attrs.go",
		"return !n.conn.Kernel.discardsResponses &&", "return false &&",
		"./internal/mount/fusefs/kcache", "TestOldKernelIsInvalidatedAfterLoanIsApplied",
	},
	{
		"a size that the kernel ignores counts as reported", "internal/mount/fusefs/kcache/size.go",
		"n.pages.size.frozen = true", "",
		"./test/integration/posix", "TestCachedReadDuringOwnTruncation",
	},
	{
		"a lookup returns a node that the kernel holds under a former name", "internal/mount/fusefs/nodes.go",
		"case slices.ContainsFunc(n.bindings, conflicts):", "case slices.ContainsFunc(n.bindings[:0], conflicts):",
		"./test/e2e", "TestOneWorkerClaimsEachTask",
	},
	{
		"a read overtakes the stalled write of a former lock holder", "node/chunkserver/loss.go",
		"if t.lockedWrites.isStalled(at.Chunk) {", "if false {",
		"./node/chunkserver", "TestStalledLockedWriteBlocksReads",
	},
	{
		"a snapshot ignores a revoked holder", "metadata/state/forest.go",
		"range t.listDirtyMarkers() {", "range t.listDirtyMarkers()[:0] {",
		"./internal/volume/snapshot", "TestPausedMountOnlyDelaysSnapshots",
	},
	{
		"a snapshot ignores the directories above its roots", "metadata/state/forest.go",
		"f.route[ino] || ", "",
		"./internal/volume/snapshot", "TestQueuedRenameOfRoot",
	},
	{
		"a diff omits the contents of a directory that was moved in", "metadata/state/diff.go",
		"formerParent[c.Child] = c.Ino", "",
		"./internal/volume/snapshot", "TestDiffIsPagedAndCostsItsChanges",
	},
	{
		"mounts keep buffering until the gate of a snapshot closes", "internal/volume/writeback.go",
		" || w.s.IsPreparedForSnapshot()", "",
		"./internal/volume/snapshot", "TestSnapshotBesideFullBuffer",
	},
	{
		"the gate's limit does not grow for slow writes", "node/metaserver/quiesce.go",
		"max(q.watch.gateLimit, minGateLimit)", "minGateLimit",
		"./internal/volume/snapshot", "TestSnapshotBesideSlowWrites",
	},
	{
		"the gate's limit grows for a stuck write", "node/metaserver/quiesce.go",
		"len(recalls.await(patient)) > 0", "len(recalls.await(patient)) < 0",
		"./internal/volume/snapshot", "TestStuckWriteDoesNotStallOthers",
	},
	{
		"a snapshot lets another record into a split append", "internal/volume/delegation/report.go",
		"r.Appending = d.appends.split != 0", "",
		"./internal/volume/snapshot", "TestAppendThatIsOpenAtSnapshot",
	},
	{
		"a split append queues behind those who wait for it", "node/metaserver/writers.go",
		"acquires && m.Continues &&", "false && acquires && m.Continues &&",
		"./internal/volume/snapshot", "TestSnapshotsBesideSplitAppends",
	},
	{
		"a copy punches a hole where its source has data", "node/chunkserver/chunks.go",
		"if got == 0 {", "if got < r.Len {",
		"./test/campaigns/chaos", "TestCopyPunchesOnlyHoles",
	},
	{
		"a lookup withholds the link count of a cached file", "internal/mount/fusefs/tables.go",
		"out.Size = uint64(size)\n", "out.Size, out.Nlink = uint64(size), 0\n",
		"./test/integration/posix", "TestMountScripts",
	},
	{
		"the slots of a commit are not synced", "internal/job/drain/publish/treeprepare.go",
		"return tr.syncDir(t.item.path())", "return nil",
		"./internal/job/drain/publish", "TestEachOperation",
	},
	{
		"published directories are not synced", "internal/job/drain/publish/treesteps.go",
		"return tr.syncOpenDir(f)", "return nil",
		"./internal/job/drain/publish", "TestEachOperation",
	},
	{
		"a recovery shares a file with a paused writer", "internal/job/drain/publish/treepatch.go",
		"if slices.Contains(p.reopened, id.ino) {", "if false {",
		"./internal/job/drain/publish", "TestEachOperation",
	},
	{
		"a recovery patches over the owner's edit", "internal/job/drain/publish/treepatch.go",
		"if file.version != p.Version && file.version != s.New {", "if false {",
		"./internal/job/drain/publish", "TestInterruptedPatch",
	},
	{
		"a file is released although it has changed", "metadata/state/stub.go",
		"n.DataVersion != f.DataVersion", "false",
		"./metadata/state", "TestReleasedFileKeepsItsContents",
	},
	{
		"a file is released under its writer", "metadata/state/stub.go",
		"!t.hasWriter(n.Ino) && !fencing", "!fencing",
		"./metadata/state", "TestReleasedFileKeepsItsContents",
	},
	{
		"a file is released although a snapshot holds it", "metadata/state/stub.go",
		"!t.isHeld(n)", "true",
		"./metadata/state", "TestReleasedFileKeepsItsContents",
	},
	{
		"a fetch completes despite a power failure", "metadata/state/fetch.go",
		"!c.cluster.LostSince(all, f.epoch).IsEmpty()", "false",
		"./metadata/state", "TestReleasedFileKeepsItsContents",
	},
	{
		"an obsolete fetch makes a file resident", "metadata/state/fetch.go",
		"m.Generation == n.Generation", "true",
		"./metadata/state", "TestReleasedFileKeepsItsContents",
	},
	{
		"a released file gets a write delegation", "metadata/state/create.go",
		"!fencing && !n.Released", "!fencing",
		"./metadata/state", "TestReleasedFileKeepsItsContents",
	},
	{
		"a write does not empty the chunk after O_TRUNC", "node/chunkserver/files.go",
		"command.IsEmptying(token)", "command.IsEmptying(0)",
		"./test/e2e", "TestRewrittenFilesHaveNoOldData",
	},
	{
		"size recovery brings back the data from before O_TRUNC", "node/metaserver/filedata.go",
		"EmptiedIn: f.EmptiedIn,", "",
		"./test/e2e", "TestRewrittenFilesHaveNoOldData",
	},
	{
		"an extension exposes the data from before O_TRUNC", "internal/volume/truncate.go",
		"size > 0 && locked(m.w, m.w.state.MayHaveOldData)", "false",
		"./test/e2e", "TestRewrittenFilesHaveNoOldData",
	},
	{
		"a fence is deferred although the file has a reader", "node/metaserver/namespace.go",
		"if mayHaveReaders || ", "if mayHaveReaders && false || ",
		"./test/e2e", "TestRewriteWaitsForNoFence",
	},
	{
		"a scattered write passes for data from before O_TRUNC", "node/replication/target.go",
		"partial.History = partialHistory", "_ = partialHistory",
		"./node/chunkserver", "TestScatteredWritesEmptyChunkOnce",
	},
	{
		"a second restore issues the generations of the first", "metadata/state/recovery.go",
		"t.version = max(t.version, version)", "_ = version",
		"./test/e2e", "TestDumpIsLoadedTwice",
	},
	{
		"a second restore issues the inode numbers of the first", "metadata/state/recovery.go",
		"t.nextIno = max(t.nextIno, found.Ino)", "",
		"./test/e2e", "TestDumpIsLoadedTwice",
	},
	{
		"a write under an old dump lowers its chunk's generation", "internal/model/chunkmeta/history.go",
		"max(next.Generation, h.Generation)", "max(next.Generation, h.Generation*(1-min(next.Generation, 1)))",
		"./test/e2e", "TestNewerDumpIsLoadedAfterOlder",
	},
	{
		"a redirection ignores the old stub", "metadata/state/stub.go",
		"c.findStub(n) == f.Old", "true",
		"./metadata/state", "TestReleasedFileKeepsItsContents",
	},
	{
		"an overcommit takes the space of buffered writes", "node/chunkserver/credit.go",
		"l.total == 0 || l.gaveUp != 0", "true",
		"./node/chunkserver", "TestCreditAlwaysFits",
	},
	{
		"a wait for space counts as a pause", "internal/job/drain/observe.go",
		" || d.space.policy.HasWaiters()", " || false",
		"./internal/job/drain", "TestWaitForSpaceIsNoPause",
	},
	{
		"a read joins one from before a write", "chunkstore/cache/flight.go",
		"covers && f.generation == c.generation", "covers",
		"./chunkstore/cache", "TestSharedReadsMatchTheStore",
	},
	{
		"the cache keeps a superseded write", "chunkstore/cache/cache.go",
		"generation == startGen+1", "generation > startGen",
		"./chunkstore/cache", "TestSupersededWriteIsNotCached",
	},
	{
		"a leader with a full disk does not step down", "node/cluster/capacity.go",
		"return c.cfg.Meta.Raft.TransferLeadership(ctx)", "return nil",
		"./test/e2e", "TestLeaderDiskFull",
	},
}
