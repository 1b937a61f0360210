package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"hash/crc32"
	random "math/rand/v2"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	podPrefix = "/fleet/pods/"
	// The pods of a namespace are one page of a list.
	podsPerNamespace = 500
	podsPerBatch     = 10
	// Each version replaces this text of the template by random text of the same length.
	placeholder = "PLACEHOLDER-FOR-A-CHECKSUM"
)

// A fleet writes pods as kube-apiserver does. A real one would need gigabytes and more cores for them.
type fleet struct {
	client   *clientv3.Client
	template []byte
	pods     []pod
	events   *watcher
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

// newVersion returns the put of a changed pod, and records its checksum.
func (f *fleet) newVersion(number int) clientv3.Op {
	text := rand.Text()[:len(placeholder)]
	value := bytes.ReplaceAll(f.template, []byte(placeholder), []byte(text))
	f.pods[number].checksum = crc32.ChecksumIEEE(value)
	return clientv3.OpPut(f.key(number), string(value))
}

func (f *fleet) fill(count, rate int) {
	f.pods = make([]pod, count)
	spread(count/podsPerBatch, rate/podsPerBatch, 8, func(batch int) {
		first := batch * podsPerBatch
		var puts []clientv3.Op
		for offset := range podsPerBatch {
			puts = append(puts, f.newVersion(first+offset))
		}
		response := request("create pods", func(ctx context.Context) (*clientv3.TxnResponse, error) {
			return f.client.Txn(ctx).Then(puts...).Commit()
		})
		for offset := range podsPerBatch {
			f.pods[first+offset].record(response)
		}
	})
}

func (p *pod) record(response *clientv3.TxnResponse) {
	p.isUnknown = response == nil || !response.Succeeded
	if !p.isUnknown {
		p.revision = response.Header.Revision
	}
}

// start begins what goes on during a calm too: a watch, updates of random pods, and lists.
func (f *fleet) start() {
	f.events = watch(f.client, podPrefix)
	every(*pause/30, func() {
		number := random.N(len(f.pods))
		f.pods[number].Lock()
		defer f.pods[number].Unlock()
		f.write(number, f.newVersion(number))
	})
	every(*pause*3, func() { get(f.client, namespace(random.N(len(f.pods))), clientv3.WithPrefix()) })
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
		f.events.expect(p.revision)
	}
}

// verify compares all pods with their last writes.
func (f *fleet) verify() {
	for first := 0; first < len(f.pods); first += podsPerNamespace {
		page := get(f.client, namespace(first), clientv3.WithPrefix())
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
	f.events.verify()
}
