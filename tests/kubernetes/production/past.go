package main

import (
	"context"
	"flag"
	"fmt"
	"runtime/debug"
	"sync"
)

// writePast makes the entries of age.py. Each line of the input has a number of entries, and whether they change a key.
// After each, it prints the applied index and the revision.
func writePast() {
	const writers = 500
	debug.SetGCPercent(1000)
	ctx, cancel := context.WithTimeout(context.Background(), 20*timeout)
	defer cancel()
	client := connect("", flag.Args())
	for written := 0; ; {
		var count int
		var changes bool
		if _, err := fmt.Scan(&count, &changes); err != nil {
			return
		}
		var running sync.WaitGroup
		for first := range min(count, writers) {
			running.Go(func() {
				for number := written + first; number < written+count; number += writers {
					if changes {
						must(client.Put(ctx, fmt.Sprint("/past/", number%100), fmt.Sprint(number)))
					} else {
						must(client.Delete(ctx, "/absent"))
					}
				}
			})
		}
		running.Wait()
		written += count
		status := must(client.Status(ctx, flag.Arg(0)))
		fmt.Println(status.RaftAppliedIndex, status.Header.Revision)
	}
}
