package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The visits after which a visitor leaves, and the next one connects and logs in.
const visitsPerLogin = 60

// startVisitors creates what a server must free again: connections, logins, streams, watchers, leases
// and keys with new names. Every other visitor uses the standby.
func startVisitors(rate int) {
	places := [][]string{flag.Args(), {*standby}}
	client := connect("apps", places[0])
	visits := 0
	every(time.Second/time.Duration(rate), func() {
		visits++
		if visits%visitsPerLogin == 0 {
			_ = client.Close()
			client = connect("apps", places[visits/visitsPerLogin%2])
		}
		visit(client, visits%2 == 0)
	})
}

// visit watches a new key with a new lease, and either revokes the lease or lets it expire.
func visit(client *clientv3.Client, revokes bool) {
	lease := request("grant a lease", func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return client.Grant(ctx, 2*sessionSeconds)
	})
	if lease == nil {
		return
	}
	key := "/apps/visitors/" + rand.Text()
	ctx, cancel := context.WithTimeout(context.Background(), 2*timeout)
	defer cancel()
	responses := client.Watch(ctx, key, clientv3.WithCreatedNotify())
	<-responses
	if put(client, key, "", clientv3.WithLease(lease.ID)) != nil {
		response := <-responses
		check("events", len(response.Events) > 0, fmt.Sprint("a visitor has no event: ", response.Err()))
	}
	if revokes {
		request("revoke a lease", func(ctx context.Context) (*clientv3.LeaseRevokeResponse, error) {
			return client.Revoke(ctx, lease.ID)
		})
	}
}
