// Command load keeps one of etcd's clients busy until its input ends: it writes, reads, watches its own writes, and keeps a lease
// alive. It prints one line when it runs, and a report in JSON at its end.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"maps"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
)

// The limit of one request, and of the wait for the last event.
const patience = time.Minute

// A request has its times in seconds since 1970.
type request struct {
	Began float64 `json:"began"`
	Ended float64 `json:"ended"`
	Error string  `json:"error"`
}

type report struct {
	Requests []request `json:"requests"`
	Wrong    []string  `json:"wrong"`
}

var (
	mutex  sync.Mutex
	result = report{Wrong: []string{}}
	// The revisions of acknowledged writes, and those of events.
	written, seen = map[int64]bool{}, map[int64]bool{}
)

func main() {
	var config clientv3.Config
	var tls transport.TLSInfo
	prefix := flag.String("prefix", "", "of its keys")
	sessions := flag.Int("sessions", 0, "further clients, each with a lease and a watch")
	flag.DurationVar(&config.AutoSyncInterval, "sync", 0, "AutoSyncInterval")
	flag.StringVar(&config.Username, "user", "", "")
	flag.StringVar(&config.Password, "password", "", "")
	flag.StringVar(&tls.TrustedCAFile, "cacert", "", "")
	flag.StringVar(&tls.CertFile, "cert", "", "")
	flag.StringVar(&tls.KeyFile, "key", "", "")
	flag.Parse()
	config.Endpoints, config.Logger = flag.Args(), zap.NewNop()
	config.DialOptions = []grpc.DialOption{grpc.WithChainUnaryInterceptor(logSlow)}
	if !tls.Empty() {
		config.TLS = must(tls.ClientConfig())
	}
	client, ctx := must(clientv3.New(config)), context.Background()

	lease := must(client.Grant(ctx, 15)).ID
	first := must(client.Put(ctx, *prefix+"leased", "", clientv3.WithLease(lease))).Header.Revision
	go keepAlive(must(client.KeepAlive(ctx, lease)))
	last := make(chan struct{})
	go watch(client.Watch(ctx, *prefix, clientv3.WithPrefix(), clientv3.WithRev(first)), *prefix+"last", last)

	var connecting sync.WaitGroup
	for range *sessions {
		connecting.Go(func() { holdSession(config, *prefix+"unused") })
	}
	connecting.Wait()

	running, stop := context.WithCancel(ctx)
	var workers sync.WaitGroup
	for number := range 2 {
		workers.Go(func() { work(running, client, fmt.Sprint(*prefix, number)) })
	}
	fmt.Println("running")
	must(io.Copy(io.Discard, os.Stdin))
	stop()
	workers.Wait()

	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	expect(must(client.Get(ctx, *prefix+"leased")).Count == 1, "the leased key is gone")
	must(client.Put(ctx, *prefix+"last", ""))
	select {
	case <-last:
	case <-ctx.Done():
		expect(false, "the watch is silent")
	}
	mutex.Lock()
	maps.DeleteFunc(written, func(revision int64, _ bool) bool { return seen[revision] })
	if len(written) > 0 {
		result.Wrong = append(result.Wrong, fmt.Sprint(len(written), " writes have no event"))
	}
	fmt.Println(string(must(json.Marshal(result))))
}

// holdSession starts a client with two streams. It logs in for each of them whenever its connection breaks.
func holdSession(config clientv3.Config, key string) {
	config.AutoSyncInterval = 0
	client, ctx := must(clientv3.New(config)), context.Background()
	go keepAlive(must(client.KeepAlive(ctx, must(client.Grant(ctx, 15)).ID)))
	go watch(client.Watch(ctx, key), key, make(chan struct{}))
}

func work(running context.Context, client *clientv3.Client, key string) {
	for pace := time.Tick(50 * time.Millisecond); running.Err() == nil; <-pace {
		var revision int64
		timed(func(ctx context.Context) error {
			put, err := client.Put(ctx, key, "")
			if err == nil {
				revision = put.Header.Revision
				mutex.Lock()
				defer mutex.Unlock()
				written[revision] = true
			}
			return err
		})
		timed(func(ctx context.Context) error {
			got, err := client.Get(ctx, key)
			expect(err != nil || revision == 0 || got.Count == 1 && got.Kvs[0].ModRevision >= revision, "a read is stale")
			return err
		})
	}
}

func timed(call func(context.Context) error) {
	now := func() float64 { return float64(time.Now().UnixMicro()) / 1e6 }
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	done := request{Began: now()}
	if err := call(ctx); err != nil {
		done.Error = err.Error()
	}
	done.Ended = now()
	mutex.Lock()
	defer mutex.Unlock()
	result.Requests = append(result.Requests, done)
}

// logSlow names the server of an attempt that has hung.
func logSlow(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, call grpc.UnaryInvoker, options ...grpc.CallOption) error {
	var server peer.Peer
	began := time.Now()
	err := call(ctx, method, in, out, conn, append(options, grpc.Peer(&server))...)
	if took := time.Since(began); took > 10*time.Second {
		log.Println(method, "at", server.Addr, "took", took, err)
	}
	return err
}

func keepAlive(renewals <-chan *clientv3.LeaseKeepAliveResponse) {
	for range renewals {
	}
	expect(false, "the client has given up its lease")
}

// watch closes ended at the event of lastKey, or when the watch is canceled.
func watch(responses clientv3.WatchChan, lastKey string, ended chan struct{}) {
	defer close(ended)
	var previous int64
	for response := range responses {
		expect(response.Err() == nil, fmt.Sprint("the watch fails: ", response.Err()))
		for _, event := range response.Events {
			expect(event.Kv.ModRevision > previous, "an event is repeated or late")
			previous = event.Kv.ModRevision
			mutex.Lock()
			seen[previous] = true
			mutex.Unlock()
			if string(event.Kv.Key) == lastKey {
				return
			}
		}
	}
	expect(false, "the watch has ended")
}

func expect(isTrue bool, otherwise string) {
	if !isTrue {
		mutex.Lock()
		defer mutex.Unlock()
		result.Wrong = append(result.Wrong, otherwise)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
