// Package auth provides mutual TLS for cluster connections.
//
// A standing cluster needs credentials that can be restricted and revoked, while a job must start without any setup.
// Both use certificates. The former has a CA that issues them. In the latter, each process derives the same CA from a
// shared secret, and issues itself a node certificate.
//
// A server verifies the client's chain during the handshake ([Credentials.TLSConfig]), reads the role and restrictions
// from the certificate ([Credentials.Identify]), and then watches it ([Credentials.Watch]), because a connection can
// outlive the certificate's validity. The invariants are:
//
//   - Only a certificate that permits server authentication can act as a node, on either end of a connection.
//   - A restriction that this build does not understand makes the certificate invalid.
//   - Each handshake uses the last valid version of the files, so a renewal needs no restart and a failed one does no
//     harm.
package auth
