// Command client puts a key with a lease, and watches it, with a client of etcd's. For older ones the suite `clients` names
// their package instead.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	fmt.Println("put, watch and lease work")
}

func run(endpoints []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer client.Close()
	lease, err := client.Grant(ctx, 60)
	if err != nil {
		return fmt.Errorf("grant: %v", err)
	}
	if _, err := client.KeepAliveOnce(ctx, lease.ID); err != nil {
		return fmt.Errorf("keep alive: %v", err)
	}
	put, err := client.Put(ctx, "a", "b", clientv3.WithLease(lease.ID))
	if err != nil {
		return fmt.Errorf("put: %v", err)
	}
	for answer := range client.Watch(ctx, "a", clientv3.WithRev(put.Header.Revision)) {
		if len(answer.Events) > 0 {
			return nil
		}
	}
	return fmt.Errorf("the watch tells nothing: %v", ctx.Err())
}
