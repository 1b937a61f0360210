// Command library makes the calls of the class Go in libraries.py with etcd's client. Each line of its input is a call, and all
// calls run at once. Each line of its output is the result of a call, or an event of a watch.
//
// Its arguments are the encoding, the CA's file, the block that values repeat, and the endpoints.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"strings"
	"sync"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
)

type call struct {
	ID          int
	Method, Key string
	Keys        []string
	Size        int
}

type reply struct {
	ID     int    `json:"id"`
	Result any    `json:"result"`
	Error  string `json:"error,omitempty"`
	Event  []any  `json:"event,omitempty"`
}

var (
	ctx     = context.Background()
	values  string
	mutexes sync.Map
	output  = make(chan reply)
)

func main() {
	config := clientv3.Config{Endpoints: os.Args[4:], Logger: zap.NewNop()}
	var err error
	switch os.Args[1] {
	case "gzip":
		config.DialOptions = []grpc.DialOption{grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name))}
	case "tls":
		if config.TLS, err = (transport.TLSInfo{TrustedCAFile: os.Args[2]}).ClientConfig(); err != nil {
			log.Fatal(err)
		}
	}
	values = strings.Repeat(os.Args[3], (1<<20)/len(os.Args[3]))
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		encoder := json.NewEncoder(os.Stdout)
		for line := range output {
			if err := encoder.Encode(line); err != nil {
				log.Fatal(err)
			}
		}
	}()
	for input := json.NewDecoder(os.Stdin); ; {
		var next call
		if input.Decode(&next) != nil {
			return
		}
		go func() {
			if result, err := run(client, next); err != nil {
				output <- reply{ID: next.ID, Error: err.Error()}
			} else {
				output <- reply{ID: next.ID, Result: result}
			}
		}()
	}
}

func run(client *clientv3.Client, c call) (any, error) {
	switch c.Method {
	case "put":
		if len(c.Keys) == 1 {
			_, err := client.Put(ctx, c.Keys[0], values[:c.Size])
			return nil, err
		}
		var puts []clientv3.Op
		for _, key := range c.Keys {
			puts = append(puts, clientv3.OpPut(key, values[:c.Size]))
		}
		_, err := client.Txn(ctx).Then(puts...).Commit()
		return nil, err
	case "sizes":
		list, err := client.Get(ctx, c.Key, clientv3.WithPrefix())
		if err != nil {
			return nil, err
		}
		sizes := make([]int, len(list.Kvs))
		for at, pair := range list.Kvs {
			sizes[at] = len(pair.Value)
		}
		return sizes, nil
	case "watch":
		go forward(c.ID, client.Watch(ctx, c.Key, clientv3.WithPrefix(), clientv3.WithRev(1)))
		return nil, nil
	case "lock":
		session, err := concurrency.NewSession(client, concurrency.WithTTL(600))
		if err != nil {
			return nil, err
		}
		mutex := concurrency.NewMutex(session, c.Key)
		if err := mutex.Lock(ctx); err != nil {
			return nil, err
		}
		mutexes.Store(mutex.Key(), mutex)
		return mutex.Key(), nil
	case "unlock":
		mutex, _ := mutexes.LoadAndDelete(c.Key)
		return nil, mutex.(*concurrency.Mutex).Unlock(ctx)
	}
	panic(c.Method)
}

func forward(id int, watch clientv3.WatchChan) {
	for response := range watch {
		if err := response.Err(); err != nil {
			output <- reply{ID: id, Event: []any{err.Error(), -1}}
		}
		for _, event := range response.Events {
			output <- reply{ID: id, Event: []any{string(event.Kv.Key), len(event.Kv.Value)}}
		}
	}
}
