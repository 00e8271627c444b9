// Package admission decides which series and queries a metrics store accepts, so that no sender and no query can
// exhaust its memory.
//
// Go cannot recover from running out of memory, and a few bytes of PromQL can request gigabytes, of which the
// Prometheus engine limits only the samples. So memory is reserved before it is allocated, from estimates, and each
// class of sender and query has its own budget, so that clients cannot crowd out the cluster's metrics and alerts.
//
// A query goes through these steps:
//
//  1. [Gate.Enter] gives it a slot, and an account that travels in its context.
//  2. Its text is checked before it is parsed, and its tree before it is evaluated.
//  3. meteredQuerier expands the selectors. Their sizes and the tree give an estimate, which is reserved.
//  4. What only the samples can reveal, such as long windows and count_values, is charged during evaluation.
//  5. If the heap fills up nevertheless, the gate cancels the query.
//
// An exceeded limit cancels the context with an [*Error] as its cause, which [Explain] retrieves.
//
// For writes, a [SeriesTable] refuses only new series, so that a flood does not interrupt the existing ones.
package admission
