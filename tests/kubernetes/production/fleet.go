package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"hash/crc32"
	"log"
	random "math/rand/v2"
	"slices"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	podPrefix = "/fleet/pods/"
	// The pods of a namespace are one page of a list.
	podsPerNamespace = 500
	podsPerBatch     = 10
	// Each version replaces this text of the template by the mark of its pod and random text.
	placeholder = "PLACEHOLDER-FOR-A-CHECKSUM"
)

// A fleet writes pods as kube-apiserver does. A real one would need gigabytes and more cores for them.
type fleet struct {
	client   *clientv3.Client
	template []byte
	pods     []pod
	// One at each member.
	watchers []*watcher
	// The number of pods that rollouts have replaced.
	replaced int
}

type pod struct {
	sync.Mutex
	generation int
	revision   int64
	checksum   uint32
	// A write has failed, so the pod is no longer written or checked.
	isUnknown bool
}

func namespace(number int) string {
	return fmt.Sprintf("%steam-%d/", podPrefix, number/podsPerNamespace)
}

func (f *fleet) key(number int) string {
	return fmt.Sprintf("%sweb-%d-%d", namespace(number), f.pods[number].generation, number)
}

func mark(number int) string {
	return fmt.Sprintf("#%d#", number)
}

func parse(key []byte) (generation, number int) {
	must(fmt.Sscanf(string(key), podPrefix+"team-%d/web-%d-%d", new(int), &generation, &number))
	return generation, number
}

// list reads the namespace of a pod, and checks what holds whichever writes are in flight.
func (f *fleet) list(number int) *clientv3.GetResponse {
	page := get(f.client, namespace(number), clientv3.WithPrefix())
	if page != nil {
		for at, pair := range page.Kvs {
			_, owner := parse(pair.Key)
			check("data", bytes.Contains(pair.Value, []byte(mark(owner))), "a pod has the value of another")
			check("data", at == 0 || bytes.Compare(page.Kvs[at-1].Key, pair.Key) < 0, "a list is not in order")
		}
	}
	return page
}

// adopt continues with the pods of an earlier run.
func (f *fleet) adopt() {
	for {
		page := f.list(len(f.pods))
		if page == nil {
			log.Fatal("cannot read the pods")
		}
		if page.Count == 0 {
			return
		}
		f.pods = append(f.pods, make([]pod, podsPerNamespace)...)
		for _, pair := range page.Kvs {
			generation, number := parse(pair.Key)
			f.pods[number] = pod{generation: generation, revision: pair.ModRevision, checksum: crc32.ChecksumIEEE(pair.Value)}
		}
	}
}

// newVersion returns the put of a changed pod, and records its checksum.
func (f *fleet) newVersion(number int) clientv3.Op {
	text := (mark(number) + rand.Text())[:len(placeholder)]
	value := bytes.ReplaceAll(f.template, []byte(placeholder), []byte(text))
	f.pods[number].checksum = crc32.ChecksumIEEE(value)
	return clientv3.OpPut(f.key(number), string(value))
}

func (f *fleet) fill(count, rate int) {
	f.adopt()
	f.pods = append(f.pods, make([]pod, max(0, count-len(f.pods)))...)
	var missing []int
	for number := range f.pods {
		if f.pods[number].revision == 0 {
			missing = append(missing, number)
		}
	}
	batches := slices.Collect(slices.Chunk(missing, podsPerBatch))
	spread(len(batches), rate/podsPerBatch, 8, func(batch int) {
		var puts []clientv3.Op
		for _, number := range batches[batch] {
			puts = append(puts, f.newVersion(number))
		}
		response := request("create pods", func(ctx context.Context) (*clientv3.TxnResponse, error) {
			return f.client.Txn(ctx).Then(puts...).Commit()
		})
		for _, number := range batches[batch] {
			f.pods[number].record(response)
		}
	})
}

func (p *pod) record(response *clientv3.TxnResponse) {
	p.isUnknown = response == nil || !response.Succeeded
	if !p.isUnknown {
		p.revision = response.Header.Revision
	}
}

// start begins what goes on during a calm too: watches, updates of random pods, and lists.
func (f *fleet) start() {
	for _, endpoint := range flag.Args() {
		client := connect("fleet", []string{endpoint})
		// After this read, the member has applied the filling.
		get(client, podPrefix)
		f.watchers = append(f.watchers, watch(client, podPrefix))
	}
	every(*pause/30, func() {
		number := random.N(len(f.pods))
		f.pods[number].Lock()
		defer f.pods[number].Unlock()
		f.write(number, f.newVersion(number))
	})
	every(*pause*3, func() { f.list(random.N(len(f.pods))) })
}

// rollOut deletes the oldest pods. It creates a successor for each, and updates that once.
func (f *fleet) rollOut(count, rate int) {
	spread(count, rate, 16, func(offset int) {
		number := (f.replaced + offset) % len(f.pods)
		p := &f.pods[number]
		p.Lock()
		defer p.Unlock()
		f.write(number, clientv3.OpDelete(f.key(number)))
		p.generation++
		p.revision = 0
		f.write(number, f.newVersion(number))
		f.write(number, f.newVersion(number))
	})
	f.replaced += count
}

// write changes a locked pod, on the condition that it has the revision of its last write.
func (f *fleet) write(number int, change clientv3.Op) {
	p := &f.pods[number]
	if p.isUnknown {
		return
	}
	key := f.key(number)
	isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", p.revision)
	response := request("write a pod", func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return f.client.Txn(ctx).If(isUnchanged).Then(change).Else(clientv3.OpGet(key)).Commit()
	})
	p.record(response)
	if response != nil && check("data", response.Succeeded, "a pod has lost its last write") {
		for _, w := range f.watchers {
			w.expect(p.revision)
		}
	}
}

// verify compares all pods with their last writes.
func (f *fleet) verify() {
	for first := 0; first < len(f.pods); first += podsPerNamespace {
		page := f.list(first)
		if page == nil {
			break
		}
		check("data", page.Count <= podsPerNamespace, "a deleted pod exists")
		stored := map[string]uint32{}
		for _, pair := range page.Kvs {
			stored[string(pair.Key)] = crc32.ChecksumIEEE(pair.Value)
		}
		for number := first; number < min(first+podsPerNamespace, len(f.pods)); number++ {
			if p := &f.pods[number]; !p.isUnknown {
				check("data", stored[f.key(number)] == p.checksum, "a pod is missing or differs")
			}
		}
	}
	for _, w := range f.watchers {
		w.verify()
		eventually("events", timeout, "members send different numbers of events", func() bool {
			return w.events.Load() == f.watchers[0].events.Load()
		})
	}
}
