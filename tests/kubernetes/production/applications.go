package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const sessionSeconds = 30

// An application has its own connections, login and session. It writes, reads and watches its keys.
type application struct {
	client *clientv3.Client
	prefix string
	events *watcher
}

// startApplication connects every tenth application to the standby, and the others to the members.
func startApplication(number int) *application {
	endpoints := flag.Args()
	if number%10 == 9 {
		endpoints = []string{*standby}
	}
	client := connect("apps", endpoints)
	prefix := fmt.Sprintf("/apps/%d/", number)
	session := must(concurrency.NewSession(client, concurrency.WithTTL(sessionSeconds)))
	go func() {
		<-session.Done()
		check("leases", false, "a session has expired")
	}()
	put(client, prefix+"alive", "", clientv3.WithLease(session.Lease()))
	a := &application{client, prefix, watch(client, prefix)}
	every(*pause, a.step)
	return a
}

func (a *application) step() {
	key := a.prefix + "state"
	written := put(a.client, key, time.Now().String())
	if written == nil {
		return
	}
	revision := written.Header.Revision
	a.events.expect(revision)
	if got := get(a.client, key); got != nil {
		check("data", got.Count == 1 && got.Kvs[0].ModRevision >= revision, "a read is stale")
	}
}

func (a *application) verify() {
	if got := get(a.client, a.prefix+"alive"); got != nil {
		check("leases", got.Count == 1, "a leased key is gone")
	}
	a.events.verify()
}

// A watcher checks that each acknowledged write below a prefix has one event, in order.
type watcher struct {
	sync.Mutex
	// By revision: the writes minus the events, unless that is zero. Either may be known first.
	owed   map[int64]int
	events atomic.Int64
}

func watch(client *clientv3.Client, prefix string) *watcher {
	w := &watcher{owed: map[int64]int{}}
	ctx := clientv3.WithRequireLeader(context.Background())
	responses := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-responses
	go func() {
		var previous int64
		var cause error
		for response := range responses {
			cause = response.Err()
			for _, event := range response.Events {
				check("events", event.Kv.ModRevision > previous, "an event is repeated or late")
				previous = event.Kv.ModRevision
				w.events.Add(1)
				w.add(previous, -1)
			}
		}
		check("events", client.Ctx().Err() != nil, fmt.Sprint("a watch is canceled: ", cause))
	}()
	return w
}

func (w *watcher) expect(revision int64) {
	w.add(revision, 1)
}

func (w *watcher) add(revision int64, count int) {
	w.Lock()
	defer w.Unlock()
	if w.owed[revision] += count; w.owed[revision] == 0 {
		delete(w.owed, revision)
	}
}

func (w *watcher) verify() {
	eventually("events", timeout, "a write has no event", func() bool {
		w.Lock()
		defer w.Unlock()
		return !slices.Contains(slices.Collect(maps.Values(w.owed)), 1)
	})
}
