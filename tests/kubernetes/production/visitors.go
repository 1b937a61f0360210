package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	visitorPrefix = "/apps/visitors/"
	// The visits after which a visitor leaves, and the next one connects and logs in.
	visitsPerLogin = 60
	// The requests of a burst that are in flight at each server.
	burstWidth = 100
	// See "Memory per object" in docs/benchmarks.md.
	watcherBytes = 600
)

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
	loops.Go(func() {
		<-running.Done()
		reader := connect("apps", places[0])
		// A change of leader gives the leases their time once more.
		eventually("leases", 10*timeout, "a lease does not expire", func() bool {
			got := get(reader, visitorPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
			return got != nil && got.Count == 0
		})
	})
}

// visit watches a new key with a new lease, and either revokes the lease or lets it expire.
func visit(client *clientv3.Client, revokes bool) {
	lease := request("grant a lease", func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return client.Grant(ctx, sessionSeconds)
	})
	if lease == nil {
		return
	}
	key := visitorPrefix + rand.Text()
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

// burst takes the steps of an application, each with two more reads, at all servers as fast as they respond.
func burst(steps, leak int) {
	var servers sync.WaitGroup
	for number, endpoint := range append(flag.Args(), *standby) {
		servers.Go(func() {
			client, prefix := connect("apps", []string{endpoint}), fmt.Sprintf("/apps/burst-%d/", number)
			defer client.Close()
			a := &application{client, prefix, watch(client, prefix)}
			var callers sync.WaitGroup
			for range burstWidth {
				callers.Go(func() {
					for range steps / burstWidth {
						a.step()
						get(client, prefix+rand.Text())
						get(client, prefix, clientv3.WithPrefix(), clientv3.WithSerializable())
					}
				})
			}
			callers.Wait()
			a.events.verify()
		})
	}
	if leak > 0 {
		plant(flag.Arg(1), 4*steps*leak)
	}
	servers.Wait()
}

// plant makes a server hold so many more bytes for good, in watchers that are never canceled. From outside,
// that is a leak, and it needs no other build.
func plant(endpoint string, bytes int) {
	stream := must(pb.NewWatchClient(connect("apps", []string{endpoint}).ActiveConnection()).Watch(context.Background()))
	for range bytes / watcherBytes {
		create := &pb.WatchCreateRequest{Key: []byte("/apps/" + rand.Text())}
		must(0, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		check("events", !must(stream.Recv()).Canceled, "a planted watcher is refused")
	}
}
