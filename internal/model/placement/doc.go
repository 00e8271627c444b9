// Package placement maps chunks to storage targets.
//
// Clients must find any chunk without a metadata request, although targets fail, return and are added. So a chunk has
// a permanent [Slot], which selects a placement group, and the cluster [Map] gives each group a [Chain] of targets.
// [Map.Locate] is a pure function of the map, which the metadata service owns.
//
// # Invariants
//
//   - A published map is immutable and needs no lock. Its successor shares its slices, so code that builds one must
//     copy a slice before changing it.
//   - The serving members of a chain have every acknowledged write, unless its LossEpoch says otherwise. So the last
//     of them remain even while they are offline, and any other target resyncs before it serves.
//   - A chain's epoch advances whenever its members change, which fences the requests that an older map has routed.
//   - Splitting a group moves no data.
//
// # A change of the targets
//
//  1. The leader computes a goal for each chain ([Map.PlanRebalance]). That is slow, so only the result is logged.
//  2. Each metadata replica installs the goals ([Map.InstallPlan]) and fails over ([Map.UpdateRoles]).
//  3. With each new map, some chains start to resync the missing members of their goals ([Map.AdvanceRebalance]).
//  4. Once all members of its goal serve, a chain drops the others.
package placement
