// Command clients runs the cells of experience.py with etcd's client, which sends its calls to the connected members in turn.
// Each cell has a client of its own, so that the number of its calls at the sick member does not depend on chance.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"
)

type command struct {
	Command, First       string
	Revision, TTL, Lease int64
	Calls                int
	// The seconds between the calls of a cell.
	Interval float64
}

// A record is the result of one call, or the state of one stream.
type record struct {
	Age       string  `json:"age"`
	Operation string  `json:"operation"`
	Flag      string  `json:"flag"`
	Error     string  `json:"error"`
	Done      bool    `json:"done"`
	Revision  int64   `json:"revision"`
	Events    []int64 `json:"events"`
	Lease     int64   `json:"lease"`
}

type cell struct {
	age, operation, flag string
	ctx                  context.Context
	client               *clientv3.Client
	// Only the cells of locks have one.
	session *concurrency.Session
}

// The pause between the streams of a cell, and before a watch that has failed is opened again.
const pause = 200 * time.Millisecond

var (
	settings struct {
		// The sick member is the first, and a healthy one the last.
		Endpoints []string
		// In seconds.
		Deadline, PatientDeadline float64
	}
	// It grants the leases, so that their cells count only renewals.
	healthy    *clientv3.Client
	operations = []string{"put", "get", "serializable", "txn", "lock", "patient-put", "patient-get"}
	longLease  clientv3.LeaseID
	calling    []*cell
	streaming  []*cell
	records    = []*record{}
	recording  sync.Mutex
)

func main() {
	check(json.Unmarshal([]byte(os.Args[1]), &settings))
	for input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout); ; {
		var next command
		if input.Decode(&next) != nil {
			return
		}
		switch next.Command {
		case "connect":
			healthy, longLease = connect(settings.Endpoints[2]), clientv3.LeaseID(next.Lease)
			calling = cells("old", settings.Endpoints, operations...)
			// A stream stays at its member when the client learns the other endpoints.
			for _, one := range cells("old", []string{next.First}, "watch", "renew", "wait") {
				<-one.open(next, 0)
				one.client.SetEndpoints(settings.Endpoints...)
			}
		case "add":
			calling = append(calling, cells("new", settings.Endpoints, operations...)...)
			streaming = cells("new", settings.Endpoints, "watch", "renew")
		case "call":
			callAll(next)
		}
		update(func() { check(output.Encode(records)) })
	}
}

func callAll(next command) {
	var running sync.WaitGroup
	began := time.Now()
	for _, one := range streaming {
		running.Go(func() {
			for number := range settings.Endpoints {
				one.open(next, number)
				time.Sleep(pause)
			}
		})
	}
	for index, one := range calling {
		running.Go(func() {
			if strings.HasPrefix(one.operation, "patient-") {
				for number := 0; number < len(settings.Endpoints) && time.Since(began) < duration(settings.Deadline); number++ {
					one.call(number, settings.PatientDeadline)
				}
				return
			}
			for number := range next.Calls {
				due := (float64(number) + float64(index)/float64(len(calling))) * next.Interval
				time.Sleep(time.Until(began.Add(duration(due))))
				one.call(number, settings.Deadline)
			}
		})
	}
	running.Wait()
}

func connect(endpoints ...string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	check(err)
	client.ActiveConnection().Connect()
	return client
}

func cells(age string, endpoints []string, operations ...string) (all []*cell) {
	contexts := map[string]context.Context{"any": context.Background(), "leader": clientv3.WithRequireLeader(context.Background())}
	for _, operation := range operations {
		for flag, ctx := range contexts {
			one := &cell{age: age, operation: operation, flag: flag, ctx: ctx, client: connect(endpoints...)}
			if operation == "lock" || operation == "wait" {
				// The session's renewals go to a healthy member. They would otherwise use up turns of the cell's client.
				one.client.Lease = healthy.Lease
				var err error
				one.session, err = concurrency.NewSession(one.client, concurrency.WithLease(longLease))
				check(err)
			}
			all = append(all, one)
		}
	}
	return all
}

func (c *cell) call(number int, seconds float64) {
	key := fmt.Sprintf("calls/go-%s-%s-%s-%d", c.age, c.operation, c.flag, number)
	ctx, cancel := context.WithTimeout(c.ctx, duration(seconds))
	defer cancel()
	var read *clientv3.GetResponse
	var err error
	switch strings.TrimPrefix(c.operation, "patient-") {
	case "put":
		_, err = c.client.Put(ctx, key, "")
	case "get":
		read, err = c.client.Get(ctx, key)
	case "serializable":
		read, err = c.client.Get(ctx, key, clientv3.WithSerializable())
	case "txn":
		_, err = c.client.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", 0)).Then(clientv3.OpPut(key, "")).Commit()
	case "lock":
		mutex := concurrency.NewMutex(c.session, key)
		if err = mutex.Lock(ctx); err == nil {
			err = mutex.Unlock(ctx)
		}
	}
	result := c.record()
	update(func() {
		result.Done, result.Error = true, text(err)
		if read != nil {
			result.Revision = read.Header.Revision
		}
	})
}

// open starts a stream, which no other number shares. The channel is closed once a member has responded on it.
func (c *cell) open(next command, number int) <-chan struct{} {
	result, responded := c.record(), make(chan struct{})
	respond := sync.OnceFunc(func() { close(responded) })
	switch c.operation {
	case "watch":
		go c.watch(metadata.AppendToOutgoingContext(c.ctx, "stream", fmt.Sprint(number)), next.Revision+1, result, respond)
	case "renew":
		go c.renew(next.TTL, result, respond)
	case "wait":
		c.client.Watcher = announcingWatcher{c.client.Watcher, respond}
		go func() {
			err := concurrency.NewMutex(c.session, "gates/go-"+c.flag).Lock(c.ctx)
			update(func() { result.Done, result.Error = true, text(err) })
			respond()
		}()
	}
	return responded
}

// watch opens the watch again after an error, as applications do. The record has that error until a member accepts the watch.
func (c *cell) watch(ctx context.Context, next int64, result *record, respond func()) {
	update(func() { result.Revision = next })
	for ; ; time.Sleep(pause) {
		for response := range c.client.Watch(ctx, "events/", clientv3.WithPrefix(), clientv3.WithRev(next), clientv3.WithCreatedNotify()) {
			update(func() {
				result.Error = text(response.Err())
				for _, event := range response.Events {
					result.Events, next = append(result.Events, event.Kv.ModRevision), event.Kv.ModRevision+1
				}
			})
			respond()
		}
	}
}

func (c *cell) renew(ttl int64, result *record, respond func()) {
	defer respond()
	lease, err := healthy.Grant(context.Background(), ttl)
	if err == nil {
		update(func() { result.Lease = int64(lease.ID) })
		var renewals <-chan *clientv3.LeaseKeepAliveResponse
		renewals, err = clientv3.NewLease(c.client).KeepAlive(c.ctx, lease.ID)
		for range renewals {
			respond()
		}
	}
	if err == nil {
		err = fmt.Errorf("the client has given up the lease")
	}
	update(func() { result.Error = text(err) })
}

// An announcingWatcher reports when the watch of a mutex is open.
type announcingWatcher struct {
	clientv3.Watcher
	announce func()
}

func (w announcingWatcher) Watch(ctx context.Context, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	defer w.announce()
	return w.Watcher.Watch(ctx, key, options...)
}

func (c *cell) record() *record {
	result := &record{Age: c.age, Operation: c.operation, Flag: c.flag}
	update(func() { records = append(records, result) })
	return result
}

func update(change func()) {
	recording.Lock()
	defer recording.Unlock()
	change()
}

func duration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
