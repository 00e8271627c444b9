// Package control defines how the processes of a job talk to each other, and how they notice each other's death. It
// has no state of a job: package launch sends the requests, and package agent serves them.
//
// An agent reads a [Plan] from its standard input, and answers with a [Hello]. All later messages are a [Method]: a
// JSON request over HTTPS, authenticated with the job's secret. Both ends must have the same version.
//
// Missing messages cannot tell a dead process from a suspended one or from an outage. So each coordinator also opens a
// [LivenessPort], for which its kernel answers, and the others observe that with a [Watch].
package control
