package main

import (
	"context"
	"flag"
	"fmt"
)

// writePast makes the entries of age.py. Each line of the input has a number of entries, and whether they change a key.
// After each, it prints the applied index and the revision.
func writePast() {
	ctx, cancel := context.WithTimeout(context.Background(), 20*timeout)
	defer cancel()
	client := connect("", flag.Args())
	for written := 0; ; {
		var count int
		var changes bool
		if _, err := fmt.Scan(&count, &changes); err != nil {
			return
		}
		spread(count, 1e9, 500, func(number int) {
			if changes {
				must(client.Put(ctx, fmt.Sprint("/past/", (written+number)%100), fmt.Sprint(written+number)))
			} else {
				must(client.Delete(ctx, "/absent"))
			}
		})
		written += count
		status := must(client.Status(ctx, flag.Arg(0)))
		fmt.Println(status.RaftAppliedIndex, status.Header.Revision)
	}
}
