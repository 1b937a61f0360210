// Command load runs the etcd clients of the production suite. It reads one command from each line of
// its input, and prints a report in JSON each second and after each command.
//
//	fill PODS RATE     creates the pods that no earlier run has left, RATE a second
//	start CLIENTS      starts the applications, the pod updates, the compactions and the history reads
//	rollout PODS RATE  replaces so many pods
//	visit RATE         starts clients that come and go, with RATE leases and watches a second
//	burst STEPS LEAK   writes, reads and watches a key STEPS times at each server; the second one leaks LEAK bytes per request
//	finish             stops the load, and checks that all writes, events and leases are there
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// The timeout of a request. That of kube-apiserver is twice as long.
const timeout = 30 * time.Second

var (
	certs      = flag.String("certs", "", "the directory of the certificates")
	password   = flag.String("password", "", "of all users")
	standby    = flag.String("standby", "", "its endpoint; the arguments are those of the members")
	template   = flag.String("pod", "", "a file with a pod as Kubernetes stores it")
	kept       = flag.Duration("keep-history", 0, "as the members have it")
	compaction = flag.Duration("compaction", 0, "the interval of compactions")
	pause      = flag.Duration("pause", 0, "between the writes of an application; the other rates of a calm follow from it")
	past       = flag.Bool("past", false, "only write the entries of age.py")

	running, stop = context.WithCancel(context.Background())
	loops         sync.WaitGroup

	mutex    sync.Mutex
	commands int
	slowest  time.Duration
	// By criterion: the number of checks, and how often each failure has occurred.
	checks   = map[string]int{}
	failures = map[string]map[string]int{}
)

func main() {
	flag.Parse()
	log.SetFlags(log.Ltime | log.Lmicroseconds | log.LUTC)
	if *past {
		writePast()
		return
	}
	pods := &fleet{client: connect("fleet", flag.Args()), template: must(os.ReadFile(*template))}
	var applications []*application
	every(time.Second, func() { report(0) })
	for input := bufio.NewScanner(os.Stdin); input.Scan(); report(1) {
		var command string
		var count, rate int
		// Not every command has both numbers.
		_, _ = fmt.Sscan(input.Text(), &command, &count, &rate)
		switch command {
		case "fill":
			pods.fill(count, rate)
		case "start":
			root := connect("root", append(flag.Args(), *standby))
			compactRegularly(root)
			readHistoryRegularly(root)
			pods.start()
			applications = make([]*application, count)
			spread(count, 20, 4, func(number int) { applications[number] = startApplication(number) })
		case "rollout":
			pods.rollOut(count, rate)
		case "visit":
			startVisitors(count)
		case "burst":
			burst(count, rate)
		case "finish":
			stop()
			loops.Wait()
			for _, one := range applications {
				loops.Go(one.verify)
			}
			pods.verify()
			loops.Wait()
		default:
			log.Fatal("no such command: ", command)
		}
	}
}

// connect logs in with a password. The name in the certificate is not that of a user.
func connect(user string, endpoints []string) *clientv3.Client {
	tls := transport.TLSInfo{
		TrustedCAFile: *certs + "/ca.crt",
		CertFile:      *certs + "/machine.crt",
		KeyFile:       *certs + "/machine.key",
	}
	return must(clientv3.New(clientv3.Config{
		Endpoints:   endpoints,
		TLS:         must(tls.ClientConfig()),
		Username:    user,
		Password:    *password,
		DialTimeout: timeout,
		Logger:      zap.NewNop(),
	}))
}

// every repeats a step in the background until the load stops.
func every(interval time.Duration, step func()) {
	loops.Go(func() {
		for pace := time.Tick(interval); running.Err() == nil; {
			select {
			case <-pace:
				step()
			case <-running.Done():
			}
		}
	})
}

// spread runs count steps, at most rate a second and width at once.
func spread(count, rate, width int, step func(int)) {
	var steps sync.WaitGroup
	places := make(chan struct{}, width)
	pace := time.Tick(time.Second / time.Duration(rate))
	for number := range count {
		<-pace
		places <- struct{}{}
		steps.Go(func() {
			step(number)
			<-places
		})
	}
	steps.Wait()
}

// request makes one request, with no retries but the library's. It returns nil after a failure.
func request[T any](name string, call func(context.Context) (*T, error)) *T {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	began := time.Now()
	response, err := call(ctx)
	took := time.Since(began)
	if took > time.Second {
		log.Println(name, "took", took)
	}
	mutex.Lock()
	slowest = max(slowest, took)
	mutex.Unlock()
	if !check("requests", err == nil, fmt.Sprint(name, ": ", err)) {
		return nil
	}
	return response
}

func get(client *clientv3.Client, key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	return request("get", func(ctx context.Context) (*clientv3.GetResponse, error) {
		return client.Get(ctx, key, options...)
	})
}

func put(client *clientv3.Client, key, value string, options ...clientv3.OpOption) *clientv3.PutResponse {
	return request("put", func(ctx context.Context) (*clientv3.PutResponse, error) {
		return client.Put(ctx, key, value, options...)
	})
}

// check records a result for a criterion, and returns it.
func check(criterion string, isTrue bool, otherwise string) bool {
	mutex.Lock()
	defer mutex.Unlock()
	checks[criterion]++
	if !isTrue {
		log.Println(otherwise)
		if failures[criterion] == nil {
			failures[criterion] = map[string]int{}
		}
		failures[criterion][otherwise]++
	}
	return isTrue
}

// eventually checks that something becomes true within a time.
func eventually(criterion string, within time.Duration, otherwise string, isTrue func() bool) {
	for deadline := time.Now().Add(within); !isTrue() && time.Now().Before(deadline); {
		time.Sleep(250 * time.Millisecond)
	}
	check(criterion, isTrue(), otherwise)
}

// report prints all results so far, after it has counted newly completed commands.
func report(completed int) {
	mutex.Lock()
	defer mutex.Unlock()
	commands += completed
	result := map[string]any{"commands": commands, "checks": checks, "failures": failures, "slowest": slowest.Seconds()}
	fmt.Println(string(must(json.Marshal(result))))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
