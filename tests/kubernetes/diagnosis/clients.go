// Command clients is the load of the diagnosis suite: an application of the cluster, or the nodes of Kubernetes.
// It prints a line of JSON for each request, and for each fact by which an operator could identify the process.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	// The large prefix has 30 MB.
	catalog, catalogKeys = "/catalog/", 3_000
	valueBytes           = 10_000
	busyPrefix           = "/feed/"
	lockName             = "/locks/schema"
	// The operations of a large transaction, which the default of --max-txn-ops permits.
	batchSize = 100
	deadline  = 5 * time.Second
)

var (
	name      = flag.String("name", "", "the user, the user agent and the prefix of the application")
	endpoints = flag.String("endpoints", "", "URLs, separated by commas")
	jobs      = flag.String("jobs", "", "what the process does, separated by commas")
	hotKey    = flag.String("hot-key", "", "the key of the job `hammer`")
	token     = flag.String("token", "", "makes the process a client of the API server at the endpoint")
	printing  sync.Mutex
)

func main() {
	flag.Parse()
	if *token != "" {
		runNodes()
	} else {
		client := connect()
		for job := range strings.SplitSeq(*jobs, ",") {
			start(client, job)
		}
	}
	report(map[string]any{"ready": true})
	select {}
}

func connect() *clientv3.Client {
	files := transport.TLSInfo{CertFile: "keys/" + *name + ".crt", KeyFile: "keys/" + *name + ".key", TrustedCAFile: "keys/ca.crt"}
	tls, err := files.ClientConfig()
	check(err)
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil {
			report(map[string]any{"address": connection.LocalAddr().String()})
		}
		return connection, err
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(*endpoints, ","), TLS: tls, Logger: zap.NewNop(),
		DialKeepAliveTime: 2 * deadline, DialKeepAliveTimeout: deadline,
		// A window of a fixed size makes a stream that is not read stall equally soon in each run.
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithUserAgent(*name), grpc.WithInitialWindowSize(1 << 17)},
	})
	check(err)
	return client
}

// start begins a job. The jobs from `hold` on are faults.
func start(client *clientv3.Client, job string) {
	own := func(number int) string { return fmt.Sprintf("/%s/items/%d", *name, number%50) }
	switch job {
	case "fill":
		for first := 0; first < catalogKeys; first += 50 {
			var puts []clientv3.Op
			for number := first; number < first+50; number++ {
				puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%04d", catalog, number), value(valueBytes)))
			}
			_, err := client.Txn(context.Background()).Then(puts...).Commit()
			check(err)
		}
		os.Exit(0)
	case "work":
		repeat("put", 1300*time.Millisecond, func(ctx context.Context, number int) error {
			return errorOf(client.Put(ctx, own(number), value(200)))
		})
		repeat("get", 900*time.Millisecond, func(ctx context.Context, number int) error {
			return errorOf(client.Get(ctx, own(number)))
		})
	case "browse":
		repeat("page", 3*time.Second, func(ctx context.Context, _ int) error {
			return errorOf(client.Get(ctx, catalog, clientv3.WithPrefix(), clientv3.WithLimit(5)))
		})
	case "batch":
		repeat("batch", 1500*time.Millisecond, func(ctx context.Context, _ int) error {
			var gets []clientv3.Op
			for number := range batchSize {
				gets = append(gets, clientv3.OpGet(own(number), clientv3.WithCountOnly()))
			}
			return errorOf(client.Txn(ctx).Then(gets...).Commit())
		})
	case "publish":
		repeat("publish", 400*time.Millisecond, func(ctx context.Context, number int) error {
			return errorOf(client.Put(ctx, busyPrefix+strconv.Itoa(number%100), value(2*valueBytes)))
		})
	case "watch":
		events := client.Watch(context.Background(), busyPrefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		<-events
		go func() {
			for range events {
			}
		}()
	case "lock", "hold", "freeze":
		takeTurns(client, job)
	case "list":
		for range 4 {
			repeat("list", time.Second, func(context.Context, int) error {
				return errorOf(client.Get(context.Background(), catalog, clientv3.WithPrefix()))
			})
		}
	case "ignore":
		repeat("ignore", 3*time.Second, func(context.Context, int) error { return listWithoutReading(client) })
	case "hammer":
		for range 8 {
			repeat("hammer", time.Microsecond, func(ctx context.Context, _ int) error { return update(ctx, client) })
		}
	case "flood":
		for range 4 {
			repeat("flood", 100*time.Millisecond, func(ctx context.Context, number int) error {
				return errorOf(client.Put(ctx, own(number), value(3*valueBytes)))
			})
		}
	default:
		log.Fatalf("unknown job %q", job)
	}
}

// takeTurns acquires and releases the lock. `hold` never releases it, and `freeze` stops the process after a release.
func takeTurns(client *clientv3.Client, job string) {
	session, err := concurrency.NewSession(client)
	check(err)
	report(map[string]any{"lease": fmt.Sprintf("%x", session.Lease())})
	mutex := concurrency.NewMutex(session, lockName)
	repeat("lock", 3*time.Second, func(ctx context.Context, _ int) error {
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		if job == "hold" {
			select {}
		}
		err := mutex.Unlock(ctx)
		if job == "freeze" && err == nil {
			check(syscall.Kill(os.Getpid(), syscall.SIGSTOP))
		}
		return err
	})
}

// update is a compare-and-swap of the hot key.
func update(ctx context.Context, client *clientv3.Client) error {
	read, err := client.Get(ctx, *hotKey)
	if err != nil {
		return err
	}
	var revision int64
	for _, pair := range read.Kvs {
		revision = pair.ModRevision
	}
	isUnchanged := clientv3.Compare(clientv3.ModRevision(*hotKey), "=", revision)
	written, err := client.Txn(ctx).If(isUnchanged).Then(clientv3.OpPut(*hotKey, value(200))).Commit()
	if err == nil && !written.Succeeded {
		return fmt.Errorf("conflict")
	}
	return err
}

// listWithoutReading requests the large prefix, and cancels the request after 15 seconds.
func listWithoutReading(client *clientv3.Client) error {
	ctx, cancel := context.WithCancel(context.Background())
	time.AfterFunc(3*deadline, cancel)
	stream, err := client.ActiveConnection().NewStream(ctx, &grpc.StreamDesc{}, "/etcdserverpb.KV/Range")
	if err != nil {
		return err
	}
	return stream.SendMsg(&etcdserverpb.RangeRequest{Key: []byte(catalog), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(catalog))})
}

// runNodes renews the leases of five nodes, and updates, lists and watches their pods.
func runNodes() {
	const nodes, podCount = 5, 20
	const leases, pods = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases", "/api/v1/namespaces/default/pods"
	tls, err := transport.TLSInfo{TrustedCAFile: "kubernetes/certs/apiserver.crt"}.ClientConfig()
	check(err)
	client := http.Client{Transport: &http.Transport{TLSClientConfig: tls, ForceAttemptHTTP2: true}}
	call := func(ctx context.Context, method, path, body string) error {
		request, err := http.NewRequestWithContext(ctx, method, *endpoints+path, strings.NewReader(body))
		check(err)
		request.Header.Set("Authorization", "Bearer "+*token)
		if method == http.MethodPatch {
			request.Header.Set("Content-Type", "application/merge-patch+json")
		}
		response, err := client.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode >= http.StatusMultipleChoices {
			return fmt.Errorf("%s %s: %s", method, path, response.Status)
		}
		return errorOf(io.Copy(io.Discard, response.Body))
	}
	for node := range nodes {
		check(call(context.Background(), http.MethodPost, leases, fmt.Sprintf(`{"metadata": {"name": "node-%d"}}`, node)))
	}
	for number := range podCount {
		const pod = `{"metadata": {"name": "web-%d"}, "spec": {"nodeName": "node-%d", "containers": [{"name": "main", "image": "made-up"}]}}`
		check(call(context.Background(), http.MethodPost, pods, fmt.Sprintf(pod, number, number%nodes)))
	}
	repeat("lease", 500*time.Millisecond, func(ctx context.Context, number int) error {
		renewal := fmt.Sprintf(`{"spec": {"renewTime": %q}}`, time.Now().UTC().Format("2006-01-02T15:04:05.000000Z"))
		return call(ctx, http.MethodPatch, fmt.Sprintf("%s/node-%d", leases, number%nodes), renewal)
	})
	repeat("pod", 450*time.Millisecond, func(ctx context.Context, number int) error {
		status := fmt.Sprintf(`{"status": {"message": %q}}`, value(2_000))
		return call(ctx, http.MethodPatch, fmt.Sprintf("%s/web-%d/status", pods, number%podCount), status)
	})
	repeat("pods", 2*time.Second, func(ctx context.Context, _ int) error { return call(ctx, http.MethodGet, pods+"?limit=10", "") })
	for node := range nodes {
		go func() {
			for range time.Tick(time.Second) {
				// The next tick reopens a watch that has ended, for whatever reason.
				_ = call(context.Background(), http.MethodGet, fmt.Sprintf("%s?watch=1&fieldSelector=spec.nodeName%%3Dnode-%d", pods, node), "")
			}
		}()
	}
}

// repeat sends one request at a time in the background, at most once per interval.
func repeat(operation string, interval time.Duration, request func(ctx context.Context, number int) error) {
	go func() {
		// Processes that start together would otherwise send all their requests at the same moments.
		time.Sleep(mathrand.N(interval))
		for number := 0; ; number++ {
			began := time.Now()
			ctx, cancel := context.WithTimeout(context.Background(), deadline)
			failure := ""
			if err := request(ctx, number); err != nil {
				failure = err.Error()
			}
			cancel()
			report(map[string]any{"operation": operation, "began": float64(began.UnixMilli()) / 1e3, "seconds": time.Since(began).Seconds(), "error": failure})
			time.Sleep(time.Until(began.Add(interval)))
		}
	}()
}

func value(size int) string {
	bytes := make([]byte, size/2)
	rand.Read(bytes)
	return fmt.Sprintf("%x", bytes)
}

func report(record map[string]any) {
	printing.Lock()
	defer printing.Unlock()
	check(json.NewEncoder(os.Stdout).Encode(record))
}

func errorOf[Result any](_ Result, err error) error { return err }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
