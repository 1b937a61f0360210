package cairntest_test

import (
	"bytes"
	"encoding/json"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"cairntest"
)

// An example. It uses the JSON API so that this module has no dependencies; clientv3 connects to the same endpoints.
func TestALockIsLostWhenItsLeaseExpires(t *testing.T) {
	cluster := cairntest.Start(t)
	lease := call(t, cluster, "lease/grant", object{"TTL": 600})["ID"]
	key := call(t, cluster, "lock/lock", object{"name": []byte("job"), "lease": lease})["key"]
	isLocked := object{"compare": []object{{"key": key, "target": "VERSION", "result": "GREATER", "version": 0}}}

	cluster.Advance(5 * time.Minute)
	if call(t, cluster, "kv/txn", isLocked)["succeeded"] != true {
		t.Fatal("the lock was lost before its lease expired")
	}

	cluster.Advance(5 * time.Minute)
	if call(t, cluster, "kv/txn", isLocked)["succeeded"] == true {
		t.Fatal("the lock has outlived its lease")
	}
	call(t, cluster, "lock/lock", object{"name": []byte("job")}) // The next owner gets the lock at once.
}

func TestEveryControlIsAccepted(t *testing.T) {
	cluster := cairntest.Start(t, cairntest.Members(3))
	if status := cluster.Kill(cairntest.Leader); status.Leader == "" || status.Leader == status.Affected[0] {
		t.Fatalf("no new leader: %+v", status)
	}
	cluster.Restart()
	cluster.Pause(cairntest.Follower)
	cluster.Resume()
	cluster.Partition("m1")
	cluster.Heal()
	cluster.CutWatches()
	cluster.FillQuota()
	cluster.FreeQuota()
	if compacted := cluster.Compact().CompactRevision; compacted != cluster.Status().Revision {
		t.Fatalf("compacted up to %d", compacted)
	}
	if _, err := cluster.Try("advance", nil); err == nil || !strings.Contains(err.Error(), "duration") {
		t.Fatalf("advance without a duration: %v", err)
	}
}

func TestAClusterListensOnTheGivenPort(t *testing.T) {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	free.Close()
	cluster := cairntest.Start(t, cairntest.Port(free.Addr().(*net.TCPAddr).Port))
	if cluster.Endpoints[0] != "http://"+free.Addr().String() {
		t.Fatalf("asked for %s, got %s", free.Addr(), cluster.Endpoints)
	}
	call(t, cluster, "kv/put", object{"key": []byte("k")})
}

type object = map[string]any

func call(t *testing.T, cluster *cairntest.Cluster, path string, request object) (response object) {
	t.Helper()
	body, _ := json.Marshal(request)
	result, err := http.Post(cluster.Endpoints[0]+"/v3/"+path, "application/json", bytes.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	defer result.Body.Close()
	if err := json.NewDecoder(result.Body).Decode(&response); err != nil || result.StatusCode != http.StatusOK {
		t.Fatal(path, result.Status, response, err)
	}
	return response
}
