// Examples with etcd's Go client. They are a module of their own, so that the package cairntest has no dependencies.
package examples

import (
	"context"
	"errors"
	"testing"
	"time"

	"cairntest"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// The sessions renew their leases every 20 minutes, so no test can pass by waiting for a renewal.
const ttl = 3600

func TestTheStandbyTakesOverWhenTheLeadersLeaseExpires(t *testing.T) {
	cluster := cairntest.Start(t, cairntest.Members(3))
	ctx := deadline(t)
	leader, standby := session(t, cluster), session(t, cluster)
	check(t, concurrency.NewElection(leader, "/office").Campaign(ctx, "first"))
	elected := make(chan error, 1)
	go func() { elected <- concurrency.NewElection(standby, "/office").Campaign(ctx, "second") }()

	cluster.Expire("/office")
	check(t, <-elected)
	select {
	case <-leader.Done():
	case <-standby.Done():
		t.Fatal("the standby has lost its session")
	case <-ctx.Done():
		t.Fatal("the former leader has not noticed the expiry")
	}
}

func TestAWatcherMustReloadAfterACompaction(t *testing.T) {
	cluster := cairntest.Start(t, cairntest.Members(3))
	ctx := deadline(t)
	watcher, writer := connect(t, cluster.Endpoints), connect(t, cluster.BypassEndpoints)
	events := watcher.Watch(ctx, "mode", clientv3.WithCreatedNotify())
	<-events

	cluster.Hold()
	for _, value := range []string{"missed", "newest"} {
		_, err := writer.Put(ctx, "mode", value)
		check(t, err)
	}
	cluster.Compact()
	cluster.Release()

	if response := <-events; !errors.Is(response.Err(), rpctypes.ErrCompacted) {
		t.Fatalf("expected a compacted watch, got %v with %v", response.Err(), response.Events)
	}
	reloaded, err := watcher.Get(ctx, "mode")
	check(t, err)
	if value := string(reloaded.Kvs[0].Value); value != "newest" {
		t.Fatalf("reloaded %q", value)
	}
}

func connect(t *testing.T, endpoints []string) *clientv3.Client {
	t.Helper()
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	check(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func session(t *testing.T, cluster *cairntest.Cluster) *concurrency.Session {
	t.Helper()
	session, err := concurrency.NewSession(connect(t, cluster.Endpoints), concurrency.WithTTL(ttl))
	check(t, err)
	return session
}

func deadline(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
