// Package mirror implements the commands that copy files in one process: cp, put and get with [Copy], and sync with
// [Mirror]. Either side may be local or in BenchFS.
//
// Users expect the rules of cp and rsync, at a speed that takes many files and ranges in parallel. Unlike staging,
// these commands therefore accept a source that changes, and do not read their copies back. They still ensure that:
//
//   - A failed copy leaves the old contents, unless cp's rules require writing in place.
//   - A file that Mirror has not completed never has both the size and the mtime of its source, so the next run copies
//     it again.
//   - Mirror deletes an entry only after a complete listing of the source has shown that it is gone.
//
// Each function is a policy for a [transfer.Walker]: copy.go has that of Copy, and mirror.go and attrs.go have that of
// Mirror. run.go has what they share.
package mirror
