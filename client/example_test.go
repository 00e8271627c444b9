package client_test

import (
	"context"
	"fmt"
	"io/fs"
	"log"

	"github.com/benchfs/benchfs/client"
)

func ExampleDial() {
	// The zero Config connects to BENCHFS_SERVER, or to a node on this machine.
	fsys, err := client.Dial(context.Background(), client.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer fsys.Close()
	if err := fsys.MkdirAll("/results/run1", 0o755); err != nil {
		log.Fatal(err)
	}
	if err := fsys.WriteFile("/results/run1/out", []byte("42\n"), 0o644); err != nil {
		log.Fatal(err)
	}
	names, err := fs.Glob(fsys.FS(), "results/*/out")
	fmt.Println(names, err)
}

func ExampleFS_SetLayout() {
	fsys, err := client.Dial(context.Background(), client.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer fsys.Close()

	// Store scratch files in 1 MiB chunks, without replication.
	if err := fsys.MkdirAll("/scratch", 0o755); err != nil {
		log.Fatal(err)
	}
	if err := fsys.SetLayout("/scratch", client.Layout{ChunkBytes: 1 << 20, Replicas: 1}); err != nil {
		log.Fatal(err)
	}
}

func ExampleFile_Sync() {
	fsys, err := client.Dial(context.Background(), client.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer fsys.Close()

	f, err := fsys.Create("/checkpoint")
	if err != nil {
		log.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteString("step 1000\n"); err != nil {
		log.Fatal(err)
	}
	// Other clients can already read the data. Sync makes it survive power loss.
	if err := f.Sync(); err != nil {
		log.Fatal(err)
	}
	info, err := f.Stat()
	if err != nil {
		log.Fatal(err)
	}
	attr := info.Sys().(*client.Attr)
	fmt.Println("inode", attr.Ino, "has", attr.Size, "bytes")
}
