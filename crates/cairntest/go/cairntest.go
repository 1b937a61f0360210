// Package cairntest starts a throwaway etcd-compatible cluster for a test, and injects faults into it.
//
// Start runs "cairn dev". The binary is the one in CAIRN_BIN, or else cairn in PATH. The cluster stops when the test ends or
// its process dies. Every control returns when its effect is visible, so a test never sleeps. A control that fails ends the
// test, so call the controls from the goroutine that runs it, or use Try.
//
// A member argument is a name such as "m2", or Leader, or Follower.
package cairntest

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strconv"
	"testing"
	"time"
)

// Leader and Follower select a member by its current role.
const (
	Leader   = "leader"
	Follower = "follower"
)

// Member is one member of a cluster.
type Member struct {
	Name     string `json:"name"`
	ID       string `json:"id"` // In hexadecimal.
	Endpoint string `json:"endpoint"`
	State    string `json:"state"` // running, killed, paused, partitioned or removed.
}

// Status is the state of a cluster, and what the last control has done.
type Status struct {
	Endpoints       []string `json:"endpoints"`
	BypassEndpoints []string `json:"bypass_endpoints"`
	Held            bool     `json:"held"`
	Control         string   `json:"control"`
	PID             int      `json:"pid"`
	DataDir         string   `json:"data_dir"`
	Leader          string   `json:"leader"` // Empty if there is none.
	Revision        int64    `json:"revision"`
	Members         []Member `json:"members"`
	Affected        []string `json:"affected"` // The members whose state has changed.
	ExpiredLeases   int      `json:"expired_leases"`
	CutWatches      int      `json:"cut_watches"`
	CompactRevision int64    `json:"compact_revision"`
}

// Cluster is a running "cairn dev".
type Cluster struct {
	// Endpoints has the client URLs of all members.
	Endpoints []string
	// BypassEndpoints has further client URLs of all members, at which a test reads and writes during a Hold.
	BypassEndpoints []string

	t       testing.TB
	control string
}

type options struct {
	binary  string
	members int
	port    int
}

// Option changes how a cluster starts.
type Option func(*options)

// Members sets the number of members. The default is 1.
func Members(count int) Option { return func(o *options) { o.members = count } }

// Port sets the client port of the first member. The others use the next ports. The default is free ports.
func Port(first int) Option { return func(o *options) { o.port = first } }

// Binary sets the path of the cairn binary.
func Binary(path string) Option { return func(o *options) { o.binary = path } }

// The client ignores HTTP_PROXY, and waits longer than the cluster does for a control.
var client = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 2 * time.Minute}

// Start starts a cluster and waits until it serves.
func Start(t testing.TB, opts ...Option) *Cluster {
	t.Helper()
	o := options{binary: os.Getenv("CAIRN_BIN"), members: 1}
	for _, opt := range opts {
		opt(&o)
	}
	if o.binary == "" {
		o.binary = "cairn"
	}
	var stderr bytes.Buffer
	cmd := exec.Command(o.binary, "dev", "--members="+strconv.Itoa(o.members))
	if o.port != 0 {
		cmd.Args = append(cmd.Args, "--port="+strconv.Itoa(o.port))
	}
	cmd.Stderr = &stderr
	stdin, err := cmd.StdinPipe()
	if err != nil {
		t.Fatalf("cairntest: %v", err)
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatalf("cairntest: %v", err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatalf("cairntest: %v; set CAIRN_BIN or put cairn in PATH", err)
	}
	t.Cleanup(func() {
		stdin.Close()
		if err := cmd.Wait(); err != nil {
			t.Errorf("cairntest: cairn dev: %v\n%s", err, &stderr)
		}
	})
	line, err := bufio.NewReader(stdout).ReadBytes('\n')
	if err != nil {
		t.Fatal("cairntest: cairn dev exited before it was ready")
	}
	var ready Status
	if err := json.Unmarshal(line, &ready); err != nil {
		t.Fatalf("cairntest: cairn dev printed %q: %v", line, err)
	}
	return &Cluster{Endpoints: ready.Endpoints, BypassEndpoints: ready.BypassEndpoints, t: t, control: ready.Control}
}

// Try performs any control, such as Try("restart", url.Values{"member": {"m2"}}), and returns its error.
func (c *Cluster) Try(name string, parameters url.Values) (Status, error) {
	response, err := client.Post(c.control+"/"+name+"?"+parameters.Encode(), "", nil)
	if err != nil {
		return Status{}, err
	}
	defer response.Body.Close()
	var body struct {
		Status
		Error string `json:"error"`
	}
	if err := json.NewDecoder(response.Body).Decode(&body); err != nil {
		return Status{}, fmt.Errorf("%s: %w", name, err)
	}
	if response.StatusCode != http.StatusOK {
		return Status{}, fmt.Errorf("%s: %s", name, body.Error)
	}
	return body.Status, nil
}

func (c *Cluster) must(name string, parameters url.Values) Status {
	c.t.Helper()
	status, err := c.Try(name, parameters)
	if err != nil {
		c.t.Fatalf("cairntest: %v", err)
	}
	return status
}

// Status returns the current state.
func (c *Cluster) Status() Status {
	c.t.Helper()
	return c.must("status", nil)
}

// Advance advances the lease clock. The keys of expired leases are deleted when it returns.
func (c *Cluster) Advance(by time.Duration) Status {
	c.t.Helper()
	return c.must("advance", url.Values{"by": {by.String()}})
}

// Expire expires the lease of a key, or of the holder of the lock or election with this name. Other leases stay.
func (c *Cluster) Expire(key string) Status {
	c.t.Helper()
	return c.must("expire", url.Values{"key": {key}})
}

// Kill stops a member as if it had crashed.
func (c *Cluster) Kill(member string) Status {
	c.t.Helper()
	return c.must("kill", url.Values{"member": {member}})
}

// Restart restarts all killed members.
func (c *Cluster) Restart() Status {
	c.t.Helper()
	return c.must("restart", nil)
}

// Pause freezes a member: its connections stay open, and it does not respond.
func (c *Cluster) Pause(member string) Status {
	c.t.Helper()
	return c.must("pause", url.Values{"member": {member}})
}

// Resume resumes all paused members.
func (c *Cluster) Resume() Status {
	c.t.Helper()
	return c.must("resume", nil)
}

// Partition disconnects a member from the other members. Clients still reach it.
func (c *Cluster) Partition(member string) Status {
	c.t.Helper()
	return c.must("partition", url.Values{"member": {member}})
}

// Heal reconnects all partitioned members.
func (c *Cluster) Heal() Status {
	c.t.Helper()
	return c.must("heal", nil)
}

// CutWatches ends all watch streams with the code Unavailable.
func (c *Cluster) CutWatches() Status {
	c.t.Helper()
	return c.must("cut-watches", nil)
}

// Hold ends all watch streams, and makes clients wait, except at the bypass endpoints.
func (c *Cluster) Hold() Status {
	c.t.Helper()
	return c.must("hold", nil)
}

// Release serves the clients that were held.
func (c *Cluster) Release() Status {
	c.t.Helper()
	return c.must("release", nil)
}

// Compact compacts the history up to the current revision.
func (c *Cluster) Compact() Status {
	c.t.Helper()
	return c.must("compact", nil)
}

// FillQuota raises the NOSPACE alarm, so that writes fail.
func (c *Cluster) FillQuota() Status {
	c.t.Helper()
	return c.must("fill-quota", nil)
}

// FreeQuota clears the NOSPACE alarm.
func (c *Cluster) FreeQuota() Status {
	c.t.Helper()
	return c.must("free-quota", nil)
}
