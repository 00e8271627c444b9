package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
)

const (
	imageBytes   = 110 * kib
	imageClasses = 60   // directories, all of which every rank uses
	loaders      = 2    // threads per rank
	sharedBytes  = 3901 // as in IO500's mdtest-hard
)

// forImages visits this rank's n images of an epoch, in which the ranks divide a new permutation.
func (w worker) forImages(epoch, n int, visit func(name string, content, buf []byte) error) error {
	order := rand.New(rand.NewPCG(uint64(epoch), 0)).Perm(siteHosts * n)[w.rank*n:]
	var bufs [loaders][imageBytes + 1]byte
	return forEach(loaders, n, func(i int) error {
		name := fmt.Sprintf("%d/%06d.jpg", order[i]%imageClasses, order[i])
		return visit(name, w.content(order[i], imageBytes), bufs[i%loaders][:])
	})
}

// forShared visits the n files in the shared directory that belong to the rank which is shift after this one.
func (w worker) forShared(shift, n int, visit func(name string, content, buf []byte) error) error {
	first := (w.rank + shift) % siteHosts * n
	buf := make([]byte, blockBytes)
	return forEach(1, n, func(i int) error {
		return visit(fmt.Sprint("shared/", first+i), w.content(first+i, sharedBytes), buf)
	})
}

func writeFile(name string, content, _ []byte) error { return os.WriteFile(name, content, 0o644) }
func removeFile(name string, _, _ []byte) error      { return os.Remove(name) }

func (w worker) writeLog(lines int) error {
	f, err := os.OpenFile("log", os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	for i := 0; i < lines && err == nil; i++ {
		_, err = fmt.Fprintln(f, "rank", w.rank, "step", i)
	}
	return errors.Join(err, f.Close())
}
