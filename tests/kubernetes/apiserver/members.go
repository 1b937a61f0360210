// scripts/test/system exec kubernetes-storage copies this file into the package of k8s.io/apiserver that starts etcd for its tests.
// It replaces the embedded etcd by processes of the server under test.
package testserver

import (
	"context"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	"k8s.io/apimachinery/pkg/util/wait"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

const patience = 2 * time.Minute

var usedPorts atomic.Int32

// RunEtcd starts CAIRN_TEST_MEMBERS processes of CAIRN_BIN, with the further flags in CAIRN_TEST_FLAGS.
// It returns a client of the only member, or of a follower.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	t.Helper()
	if config == nil {
		config = NewTestConfig(t)
	}
	size, err := strconv.Atoi(os.Getenv("CAIRN_TEST_MEMBERS"))
	must(t, err)

	var clients, peers, cluster []string
	for i := range size {
		clients = append(clients, newURL(config.ListenClientUrls[0].Scheme))
		peers = append(peers, newURL("http"))
		cluster = append(cluster, fmt.Sprintf("m%d=%s", i, peers[i]))
	}
	for i := range size {
		start(t, append(flagsOf(t, config),
			fmt.Sprintf("--name=m%d", i),
			"--initial-cluster="+strings.Join(cluster, ","),
			"--listen-client-urls="+clients[i], "--advertise-client-urls="+clients[i],
			"--listen-peer-urls="+peers[i], "--initial-advertise-peer-urls="+peers[i]))
	}
	for _, endpoint := range clients {
		client := connect(t, config, endpoint)
		if size > 1 && isLeader(t, client) {
			continue
		}
		// Some tests count the requests of the code under test.
		lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
		client.Kubernetes, client.KV = lists, storagetesting.NewKVRecorder(client.KV, lists)
		return client
	}
	t.Fatal("no member is a follower")
	return nil
}

// The network namespace belongs to this process, and its outgoing connections use higher ports.
func newURL(scheme string) string {
	return fmt.Sprintf("%s://127.0.0.1:%d", scheme, 10000+usedPorts.Add(1))
}

// flagsOf fails the test if it has changed a number, a string or a switch that no flag passes on.
func flagsOf(t testing.TB, config *embed.Config) []string {
	known := []string{"Dir", "InitialCluster", "UnsafeNoFsync", "QuotaBackendBytes", "WatchProgressNotifyInterval"}
	given, defaults := reflect.ValueOf(config).Elem(), reflect.ValueOf(embed.NewConfig()).Elem()
	for i := range given.NumField() {
		name, kind := given.Type().Field(i).Name, given.Field(i).Kind()
		isScalar := kind <= reflect.Float64 || kind == reflect.String
		if isScalar && !slices.Contains(known, name) && !given.Field(i).Equal(defaults.Field(i)) {
			t.Fatalf("the test sets %s, which has no flag in members.go", name)
		}
	}

	flags := strings.Fields(os.Getenv("CAIRN_TEST_FLAGS"))
	flags = append(flags, fmt.Sprint("--unsafe-no-fsync=", config.UnsafeNoFsync))
	if quota := config.QuotaBackendBytes; quota != 0 {
		flags = append(flags, fmt.Sprint("--quota-backend-bytes=", quota))
	}
	if interval := config.WatchProgressNotifyInterval; interval != 0 {
		flags = append(flags, fmt.Sprint("--watch-progress-notify-interval=", interval))
	}
	if tls := config.ClientTLSInfo; !tls.Empty() {
		flags = append(flags, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	return flags
}

// start runs a member until the test ends. The test fails if the member exits earlier.
func start(t testing.TB, flags []string) {
	var log strings.Builder
	member := exec.Command(os.Getenv("CAIRN_BIN"), append(flags, "--data-dir="+filepath.Join(t.TempDir(), "data"))...)
	member.Stdout, member.Stderr = &log, &log
	must(t, member.Start())
	exited := make(chan error, 1)
	go func() { exited <- member.Wait() }()
	t.Cleanup(func() {
		select {
		case err := <-exited:
			t.Errorf("a member exited during the test: %v", err)
		default:
			_ = member.Process.Kill()
			<-exited
		}
		if t.Failed() {
			t.Logf("%s\n%s", member, &log)
		}
	})
}

// connect returns once the member has served a linearizable read.
func connect(t testing.TB, config *embed.Config, endpoint string) *kubernetes.Client {
	address, err := url.Parse(endpoint)
	must(t, err)
	// After a refused connection, gRPC would wait for a second.
	eventually(t, func(context.Context) error {
		connection, err := net.Dial("tcp", address.Host)
		if err != nil {
			return err
		}
		return connection.Close()
	})
	tls, err := config.ClientTLSInfo.ClientConfig()
	must(t, err)
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{endpoint}, TLS: tls, Logger: zap.NewNop()})
	must(t, err)
	t.Cleanup(func() { _ = client.Close() })
	eventually(t, func(ctx context.Context) error {
		_, err := client.KV.Get(ctx, "ready")
		return err
	})
	return client
}

func isLeader(t testing.TB, client *kubernetes.Client) bool {
	status, err := client.Status(t.Context(), client.Endpoints()[0])
	must(t, err)
	return status.Leader == status.Header.MemberId
}

func eventually(t testing.TB, attempt func(context.Context) error) {
	var last error
	_ = wait.PollUntilContextTimeout(t.Context(), 10*time.Millisecond, patience, true, func(ctx context.Context) (bool, error) {
		last = attempt(ctx)
		return last == nil, nil
	})
	must(t, last)
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
