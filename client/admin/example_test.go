package admin_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
)

func ExampleClient_Status() {
	ctx := context.Background()
	fsys, err := client.Dial(ctx, client.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer fsys.Close()

	status, err := admin.New(fsys).Status(ctx)
	if err != nil {
		log.Fatal(err)
	}
	for _, n := range status.Nodes {
		fmt.Println(n.ID, n.State, n.Role)
	}
	fmt.Println(status.Groups.Degraded, "degraded placement groups")
}

func ExampleClient_Fsck() {
	ctx := context.Background()
	fsys, err := client.Dial(ctx, client.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer fsys.Close()

	// The first call starts the run, and later calls poll it.
	c, run := admin.New(fsys), admin.NewRunID()
	status, err := c.Fsck(ctx, run, false)
	for err == nil && status.Running {
		time.Sleep(100 * time.Millisecond)
		status, err = c.Fsck(ctx, run, false)
	}
	if err != nil {
		log.Fatal(err)
	}
	if status.Error != "" {
		log.Fatal(status.Error)
	}
	for _, f := range status.Faults {
		fmt.Println(f.Kind, f.Path, f.Text)
	}
}
