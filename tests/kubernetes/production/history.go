package main

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

const (
	clockKey = "/clock"
	// Members record the times of revisions in whole seconds.
	clockMargin = 2 * time.Second
)

// compactRegularly compacts to the revision of one interval ago, as kube-apiserver does.
func compactRegularly(root *clientv3.Client) {
	var previous int64
	every(*compaction, func() {
		now := put(root, "/compaction", "")
		if now == nil {
			return
		}
		if previous > 0 {
			request("compact", func(ctx context.Context) (*clientv3.CompactResponse, error) {
				return root.Compact(ctx, previous)
			})
		}
		previous = now.Header.Revision
	})
}

type version struct {
	sent     time.Time
	revision int64
}

// readHistoryRegularly rewrites a key each second, and reads the oldest version that must be kept.
func readHistoryRegularly(root *clientv3.Client) {
	var versions []version
	every(time.Second, func() {
		now := time.Now()
		if written := put(root, clockKey, now.String()); written != nil {
			versions = append(versions, version{now, written.Header.Revision})
		}
		for len(versions) > 0 && !versions[0].mustBeKept() {
			versions = versions[1:]
		}
		if len(versions) > 0 {
			versions[0].verify(root)
		}
	})
}

func (v version) mustBeKept() bool {
	return time.Since(v.sent) < *kept-clockMargin
}

func (v version) verify(root *clientv3.Client) {
	got := request("read history", func(ctx context.Context) (*clientv3.GetResponse, error) {
		ctx = metadata.AppendToOutgoingContext(ctx, "cairn-kept-history", "true")
		got, err := root.Get(ctx, clockKey, clientv3.WithRev(v.revision))
		if errors.Is(err, rpctypes.ErrCompacted) {
			check("history", !v.mustBeKept(), "a version within --keep-history is removed")
			return nil, nil
		}
		return got, err
	})
	if got != nil {
		isSame := got.Count == 1 && string(got.Kvs[0].Value) == v.sent.String()
		check("history", isSame, "a kept version differs")
	}
}
