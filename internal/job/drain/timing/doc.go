// Package timing decides when a drain takes a snapshot. It is a pure function of what it is told: it has no clock, does
// no I/O, and sees neither names nor contents.
//
// # The problem
//
// Every snapshot is a state that the job's directory has had, so no choice made here can break the drain's contract.
// But many programs cannot resume from the middle of a save, because they overwrite their checkpoint or write no
// marker. On a local disk such a state lasts as long as the save. At a destination it lasts until the next round has
// been copied, which can take far longer. The aim is that the destination shows such states for no more time than a
// local disk does, and still follows a directory that is never quiet.
//
// # Outline
//
//  1. Each observation gets a weight: about the bytes that programs are in the middle of changing (weight.go).
//  2. A pause is a time without weight, apart from steady noise that is quick to copy. It is taken for the time between
//     two saves once it is long in comparison with recent pauses (pause.go).
//  3. The drain takes a snapshot in such a pause. If there is none for a whole interval, the snapshot is forced, at a
//     time of little weight (policy.go).
//  4. A later pause can show that a snapshot fell into a save. If its round is still being copied, it is abandoned.
//  5. A copy that is still under way when the next save begins makes way for it, within a budget (yield.go).
//  6. The user's interval, or the price of requests, can hold a round back (spacing.go).
//
// The simulation in the tests of package drain checks the durations and factors here against the aim, with generated
// programs.
package timing
