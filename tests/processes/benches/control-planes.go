// Command control-planes imitates the requests of small Kubernetes clusters, with etcd's client and
// no retries of its own. For each line of its input it prints the figures since the previous one,
// in JSON. The line "loop" also starts the update loop of the first tenant, whose requests count in no other figure.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	random "math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	resources = 50
	pods      = 100
	nodes     = 10

	podBytes   = 4_000
	leaseBytes = 500
	loopBytes  = 200_000

	timeout = 30 * time.Second
	counter = "compact_rev_key"
)

type figures struct {
	Seconds []float64      `json:"seconds"`
	Errors  map[string]int `json:"errors"`
	// The updates of the loop.
	Accepted int `json:"accepted"`
	Refused  int `json:"refused"`
}

var (
	certs      = flag.String("certs", "", "the directory of the certificates")
	count      = flag.Int("planes", 0, "the tenants are cp0, cp1, and so on")
	compaction = flag.Duration("compaction", 0, "the interval of compactions")
	loopRate   = flag.Int("loop-rate", 0, "the most updates per second of the loop")

	mutex   sync.Mutex
	current = figures{Errors: map[string]int{}}
)

type plane struct {
	*clientv3.Client
	prefix     string
	isMeasured bool
}

func main() {
	flag.Parse()
	planes := make([]plane, *count)
	for number := range planes {
		planes[number] = start(number)
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		record(func() {
			slices.Sort(current.Seconds)
			fmt.Println(string(must(json.Marshal(current))))
			current = figures{Errors: map[string]int{}}
		})
		if input.Text() == "loop" {
			go every(time.Second/time.Duration(*loopRate), planes[0].updateLargeObject)
		}
	}
}

func start(number int) plane {
	name := fmt.Sprint("cp", number)
	stem := *certs + "/" + name
	tls := transport.TLSInfo{TrustedCAFile: *certs + "/ca.crt", CertFile: stem + ".crt", KeyFile: stem + ".key"}
	config := clientv3.Config{Endpoints: flag.Args(), TLS: must(tls.ClientConfig()), Logger: zap.NewNop()}
	p := plane{must(clientv3.New(config)), "/" + name + "/", number > 0}
	var puts []clientv3.Op
	for pod := range pods {
		puts = append(puts, clientv3.OpPut(fmt.Sprint(p.prefix, "pods/", pod), value(podBytes)))
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	must(p.Txn(ctx).Then(puts...).Commit())
	go p.watch("pods/")
	go p.watch("leases/")
	for resource := range resources - 2 {
		go p.watch(fmt.Sprint("resource-", resource, "/"))
	}
	go every(time.Second, func() { _ = p.update(fmt.Sprint("pods/", random.N(pods)), podBytes) })
	go every(time.Second, func() { _ = p.update(fmt.Sprint("leases/", random.N(nodes)), leaseBytes) })
	go every(time.Minute, func() { _, _ = p.do(clientv3.OpGet(p.prefix+"pods/", clientv3.WithPrefix())) })
	go p.compactRegularly()
	return p
}

// watch begins anew after a compaction, as a reflector does.
func (p plane) watch(resource string) {
	for ; ; time.Sleep(time.Second) {
		events := p.Watch(context.Background(), p.prefix+resource, clientv3.WithPrefix(), clientv3.WithPrevKV())
		for response := range events {
			p.check(response.Err())
		}
	}
}

func (p plane) update(name string, size int) error {
	key := p.prefix + name
	found, err := p.do(clientv3.OpGet(key))
	if err != nil {
		return err
	}
	var revision int64
	for _, pair := range found.Get().Kvs {
		revision = pair.ModRevision
	}
	_, err = p.putIf(clientv3.Compare(clientv3.ModRevision(key), "=", revision), key, value(size))
	return err
}

func (p plane) updateLargeObject() {
	if p.update("resource-0/state", loopBytes) == nil {
		record(func() { current.Accepted++ })
	} else {
		record(func() { current.Refused++ })
	}
}

// compactRegularly compacts to the revision of its previous turn.
func (p plane) compactRegularly() {
	var version, revision int64
	every(*compaction, func() {
		isCurrent := clientv3.Compare(clientv3.Version(counter), "=", version)
		response, err := p.putIf(isCurrent, counter, fmt.Sprint(revision))
		if err != nil {
			return
		}
		version++
		if revision > 0 {
			_, err = p.Compact(context.Background(), revision)
			p.check(err)
		}
		revision = response.Txn().Header.Revision
	})
}

func (p plane) putIf(condition clientv3.Cmp, key, value string) (clientv3.OpResponse, error) {
	put := []clientv3.Op{clientv3.OpPut(key, value)}
	return p.do(clientv3.OpTxn([]clientv3.Cmp{condition}, put, []clientv3.Op{clientv3.OpGet(key)}))
}

func (p plane) do(op clientv3.Op) (clientv3.OpResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	began := time.Now()
	response, err := p.Do(ctx, op)
	if took := time.Since(began); p.isMeasured {
		record(func() { current.Seconds = append(current.Seconds, took.Seconds()) })
	}
	p.check(err)
	return response, err
}

// check counts an error. Only watches and compactions name a revision, and expect that it may be compacted.
func (p plane) check(err error) {
	if p.isMeasured && err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
		record(func() { current.Errors[err.Error()]++ })
	}
}

func record(change func()) {
	mutex.Lock()
	defer mutex.Unlock()
	change()
}

// every repeats a step, from a random moment within the first interval.
func every(interval time.Duration, step func()) {
	time.Sleep(random.N(interval))
	for pace := time.Tick(interval); ; <-pace {
		step()
	}
}

func value(size int) string {
	bytes := make([]byte, size)
	must(rand.Read(bytes))
	return string(bytes)
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}
