package command

import "github.com/benchfs/benchfs/internal/base/codec"

// Kind implements [Command].
func (*Create) Kind() Kind             { return KindCreate }
func (*Mkdir) Kind() Kind              { return KindMkdir }
func (*Symlink) Kind() Kind            { return KindSymlink }
func (*Link) Kind() Kind               { return KindLink }
func (*Unlink) Kind() Kind             { return KindUnlink }
func (*Rename) Kind() Kind             { return KindRename }
func (*SetAttr) Kind() Kind            { return KindSetAttr }
func (*SetXattr) Kind() Kind           { return KindSetXattr }
func (*RemoveXattr) Kind() Kind        { return KindRemoveXattr }
func (*OpenWrite) Kind() Kind          { return KindOpenWrite }
func (*SessionOpen) Kind() Kind        { return KindSessionOpen }
func (*SessionEnd) Kind() Kind         { return KindSessionEnd }
func (*PurgeInodes) Kind() Kind        { return KindPurgeInodes }
func (*SetTargets) Kind() Kind         { return KindSetTargets }
func (*Synced) Kind() Kind             { return KindSynced }
func (*RemoveNode) Kind() Kind         { return KindRemoveNode }
func (*Lock) Kind() Kind               { return KindLock }
func (*ReclaimLocks) Kind() Kind       { return KindReclaimLocks }
func (*DelegateLocks) Kind() Kind      { return KindDelegateLocks }
func (*ReturnLocks) Kind() Kind        { return KindReturnLocks }
func (*RegisterMount) Kind() Kind      { return KindRegisterMount }
func (*Join) Kind() Kind               { return KindJoin }
func (*DropTargets) Kind() Kind        { return KindDropTargets }
func (*SetFillLevels) Kind() Kind      { return KindSetFillLevels }
func (*SetStores) Kind() Kind          { return KindSetStores }
func (*UpdateAtimes) Kind() Kind       { return KindUpdateAtimes }
func (*CreateMany) Kind() Kind         { return KindCreateMany }
func (*Replace) Kind() Kind            { return KindReplace }
func (*Delegate) Kind() Kind           { return KindDelegate }
func (*ReturnDelegation) Kind() Kind   { return KindReturnDelegation }
func (*RevokeDelegation) Kind() Kind   { return KindRevokeDelegation }
func (*ReserveInos) Kind() Kind        { return KindReserveInos }
func (*ReleaseInoRange) Kind() Kind    { return KindReleaseInoRange }
func (*DelegateMany) Kind() Kind       { return KindDelegateMany }
func (*Batch) Kind() Kind              { return KindBatch }
func (*RecordLoss) Kind() Kind         { return KindRecordLoss }
func (*ClearLoss) Kind() Kind          { return KindClearLoss }
func (*AcceptLoss) Kind() Kind         { return KindAcceptLoss }
func (*MarkDurable) Kind() Kind        { return KindMarkDurable }
func (*SetQuota) Kind() Kind           { return KindSetQuota }
func (*TrackTree) Kind() Kind          { return KindTrackTree }
func (*CorrectUsage) Kind() Kind       { return KindCorrectUsage }
func (*Repair) Kind() Kind             { return KindRepair }
func (*RevokeCertificate) Kind() Kind  { return KindRevokeCertificate }
func (*AcquireWrite) Kind() Kind       { return KindAcquireWrite }
func (*ReportWrites) Kind() Kind       { return KindReportWrites }
func (*RevokeWrites) Kind() Kind       { return KindRevokeWrites }
func (*FinishFence) Kind() Kind        { return KindFinishFence }
func (*SetBlocks) Kind() Kind          { return KindSetBlocks }
func (*TakeSnapshot) Kind() Kind       { return KindTakeSnapshot }
func (*NarrowSnapshot) Kind() Kind     { return KindNarrowSnapshot }
func (*ReleaseSnapshot) Kind() Kind    { return KindReleaseSnapshot }
func (*BreakSnapshot) Kind() Kind      { return KindBreakSnapshot }
func (*EndSnapshot) Kind() Kind        { return KindEndSnapshot }
func (*UpdateDirtyMarkers) Kind() Kind { return KindUpdateDirtyMarkers }
func (*Import) Kind() Kind             { return KindImport }
func (*Release) Kind() Kind            { return KindRelease }
func (*Redirect) Kind() Kind           { return KindRedirect }
func (*BeginFetch) Kind() Kind         { return KindBeginFetch }
func (*EndFetch) Kind() Kind           { return KindEndFetch }
func (*LockSource) Kind() Kind         { return KindLockSource }
func (*ImportDir) Kind() Kind          { return KindImportDir }

// Code implements [codec.Message].
func (m *Create) Code(c *codec.Coder) {
	m.At.Code(c)
	codec.Uint(c, &m.Mode)
	codec.Uint(c, &m.Umask)
	codec.Uint(c, &m.Rdev)
	c.Bool(&m.Exclusive)
	c.Bool(&m.NoFollow)
	c.Bool(&m.Truncate)
	c.Bool(&m.Read)
	c.Bool(&m.Write)
	c.Bits(&m.Tmpfile, &m.NoGrant, &m.PreferLocal, &m.Gated)
	if m.PreferLocal {
		codec.Uint(c, &m.Prefix.Others)
		codec.Uint(c, &m.Prefix.Turn)
	}
	m.Layout.Code(c)
}

// Code implements [codec.Message].
func (m *Mkdir) Code(c *codec.Coder) {
	m.At.Code(c)
	codec.Uint(c, &m.Mode)
	codec.Uint(c, &m.Umask)
}

// Code implements [codec.Message].
func (m *Symlink) Code(c *codec.Coder) {
	m.At.Code(c)
	c.String(&m.Target)
}

// Code implements [codec.Message].
func (m *Link) Code(c *codec.Coder) {
	m.Old.Code(c)
	m.New.Code(c)
	c.Bool(&m.Follow)
}

// Code implements [codec.Message].
func (m *Unlink) Code(c *codec.Coder) {
	m.At.Code(c)
	c.Bool(&m.Dir)
	codec.Uint(c, &m.ExpectedDir)
}

// Code implements [codec.Message].
func (m *Rename) Code(c *codec.Coder) {
	m.Old.Code(c)
	m.New.Code(c)
	codec.Uint(c, &m.Flags)
	codec.Uint(c, &m.ExpectedDir)
}

// Code implements [codec.Message].
func (m *SetAttr) Code(c *codec.Coder) {
	m.At.Code(c)
	c.Bool(&m.NoFollow)
	codec.Uint(c, &m.Mask)
	codec.Uint(c, &m.Mode)
	codec.Uint(c, &m.UID)
	codec.Uint(c, &m.GID)
	codec.Int(c, &m.Size)
	codec.Int(c, &m.Atime)
	codec.Int(c, &m.Mtime)
	m.Layout.Code(c)
	c.Bool(&m.Handle)
}

// Code implements [codec.Message].
func (m *SetXattr) Code(c *codec.Coder) {
	m.At.Code(c)
	c.Bool(&m.NoFollow)
	c.String(&m.Name)
	c.Blob(&m.Value)
	codec.Uint(c, &m.Flags)
}

// Code implements [codec.Message].
func (m *RemoveXattr) Code(c *codec.Coder) {
	m.At.Code(c)
	c.Bool(&m.NoFollow)
	c.String(&m.Name)
}

// Code implements [codec.Message].
func (m *OpenWrite) Code(c *codec.Coder) {
	m.At.Code(c)
	c.Bool(&m.NoFollow)
	c.Bool(&m.Read)
	c.Bool(&m.Truncate)
	c.Bits(&m.Held, &m.Reclaim, &m.Gated)
	codec.Uint(c, &m.Return)
}

// Code implements [codec.Message].
func (m *Access) Code(c *codec.Coder) {
	codec.Uint(c, &m.Ino)
	codec.Int(c, &m.Time)
}

// Code implements [codec.Message].
func (m *UpdateAtimes) Code(c *codec.Coder) {
	codec.Messages(c, &m.Files)
	c.Bool(&m.Strict)
}

// Code implements [codec.Message].
func (m *SessionOpen) Code(c *codec.Coder) {
	c.String(&m.Client)
	codec.Uint(c, &m.Host)
	c.String(&m.Owner)
}

// Code implements [codec.Message].
func (*RegisterMount) Code(*codec.Coder) {}

// Code implements [codec.Message].
func (m *SessionEnd) Code(c *codec.Coder) {
	codec.Slice(c, &m.Sessions, codec.Uint[uint64])
	c.Bool(&m.ReleaseInos)
}

// Code implements [codec.Message].
func (m *PurgeInodes) Code(c *codec.Coder) {
	codec.Slice(c, &m.Inos, codec.Uint)
	codec.Slice(c, &m.Emptied, codec.Uint)
}

// Code implements [codec.Message].
func (m *Join) Code(c *codec.Coder) {
	codec.Messages(c, &m.Nodes)
	codec.Slice(c, &m.Down, codec.Uint)
	m.Plan.Code(c)
}

// Code implements [codec.Message].
func (n *JoiningNode) Code(c *codec.Coder) {
	n.Node.Code(c)
	codec.Messages(c, &n.Dirs)
}

// Code implements [codec.Message].
func (m *SetFillLevels) Code(c *codec.Coder) {
	codec.Slice(c, &m.NearFull, codec.Uint)
	codec.Slice(c, &m.Crowded, codec.Uint)
}

// Code implements [codec.Message].
func (m *SetStores) Code(c *codec.Coder) {
	codec.Uint(c, &m.After)
	m.Stores.Code(c)
}

// Code implements [codec.Message].
func (m *DropTargets) Code(c *codec.Coder) { codec.Slice(c, &m.Targets, codec.Uint) }

// Code implements [codec.Message].
func (l *ChainRef) Code(c *codec.Coder) {
	codec.Int(c, &l.Pool)
	codec.Int(c, &l.Group)
	codec.Uint(c, &l.Epoch)
}

// Code implements [codec.Message].
func (m *Synced) Code(c *codec.Coder) { codec.Messages(c, &m.Reports) }

// Code implements [codec.Message].
func (m *SyncReport) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Messages(c, &m.Chains)
	c.Bits(&m.Stale, &m.Leaving)
}

// Code implements [codec.Message].
func (m *SetTargets) Code(c *codec.Coder) {
	codec.Slice(c, &m.Targets, codec.Uint)
	codec.Uint(c, &m.State)
	if m.State > 3 {
		c.Fail("invalid target state %d", m.State)
	}
	c.Bool(&m.Force)
	m.Plan.Code(c)
}

// Code implements [codec.Message].
func (m *RemoveNode) Code(c *codec.Coder) { c.String((*string)(&m.Node)) }

// Code implements [codec.Message].
func (m *Lock) Code(c *codec.Coder) {
	codec.Uint(c, &m.Ino)
	codec.Uint(c, &m.Type)
	c.Bool(&m.Flock)
	codec.Int(c, &m.Start)
	codec.Int(c, &m.End)
	codec.Uint(c, &m.Owner)
	codec.Uint(c, &m.PID)
}

// Code implements [codec.Message].
func (m *DelegateLocks) Code(c *codec.Coder) {
	codec.Uint(c, &m.Ino)
	c.Bool(&m.Flock)
	codec.Uint(c, &m.Type)
}

// Code implements [codec.Message].
func (m *ReturnLocks) Code(c *codec.Coder) {
	codec.Uint(c, &m.Ino)
	c.Bool(&m.Flock)
}

// Code implements [codec.Message].
func (m *ReclaimLocks) Code(c *codec.Coder) {
	codec.Uint(c, &m.Ino)
	c.Bits(&m.Flock, &m.Delegation)
	codec.Uint(c, &m.Owner)
	codec.Slice(c, &m.Sessions, codec.Uint[uint64])
}

// Code implements [codec.Message].
func (m *CreateMany) Code(c *codec.Coder) {
	codec.Uint(c, &m.Dir)
	m.Layout.Code(c)
	codec.Messages(c, &m.Files)
}

// Code implements [codec.Message].
func (f *NewFile) Code(c *codec.Coder) {
	c.String(&f.Name)
	codec.Uint(c, &f.Mode)
	codec.Uint(c, &f.Umask)
}
