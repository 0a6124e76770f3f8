// Package catalog tests `tiphys catalog serve` with the clients of Consul. hack/catalog.sh runs it.
package catalog

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestRestarts(t *testing.T) {
	t.Parallel()
	s := newSite(t, os.Getenv("TIPHYS_TEST_KUBECONFIG"))
	s.kubectl(t, "create", "--filename=-") // The chart's roles.
	s.login(s.kubectl(t, "create", "token", "tiphys-catalog", "--namespace=argocd"))
	c := s.serve().ready(t)
	s.watch(c)
	s.phase("first", c)

	c.kill()
	c = s.serve()
	s.service.lead(c.http)
	s.phase("killed", c.ready(t))

	s.apiServer.lead("")
	expect(t, c.from(t, "127.0.0.1"), "first", map[string]string{"127.0.0.2": "passing", "127.0.0.3": "passing"})
	c.kill()
	c = s.serve()
	s.service.lead(c.http)
	// Meanwhile the watchers ask, too.
	for range 10 {
		assert.NotEqual(t, http.StatusOK, c.status(t, "/healthz"))
		assert.Equal(t, http.StatusOK, c.status(t, "/livez"))
		for _, path := range []string{"catalog/services?", "health/service/web?", "health/state/any?", "kv/config/?recurse&"} {
			require.Equal(t, http.StatusInternalServerError, c.status(t, "/v1/"+path+"token="+token), path)
		}
		time.Sleep(refresh)
	}
	s.connect()
	s.phase("cut-off", c.ready(t))

	// The phase had an HTTP check, so this catalog holds the Lease.
	other := s.serve().ready(t)
	const address = "127.0.0.6"
	both := []*api.Client{c.from(t, address), other.from(t, address)}
	register(t, both[1], temporary+"beat", "1h")
	expect(t, both[0], temporary+"beat", map[string]string{address: "passing"})
	for i, status := range []string{"warning", "critical", "passing", "warning"} {
		require.NoError(t, both[i%2].Agent().UpdateTTL("service:"+temporary+"beat", "", status))
		for _, client := range both {
			expect(t, client, temporary+"beat", map[string]string{address: status})
		}
	}
	// This TTL is shorter than the time without a holder, and the watchers must not drop the instance.
	register(t, both[1], "beat", "12s")
	s.targets = append(s.targets, "beat "+address+":9000")
	go func() {
		for t.Context().Err() == nil {
			_ = both[1].Agent().PassTTL("service:beat", "") // Like Spring, which only logs a failure.
			time.Sleep(refresh)
		}
	}()
	for _, watcher := range s.watchers {
		watcher.has(t, s.targets)
	}
	c.kill()
	s.service.lead(other.http)
	s.phase("taken-over", other)
	register(t, both[1], temporary+"silent", "1s")
	expect(t, both[1], temporary+"silent", map[string]string{address: "critical"})
}

// An etcd of hack/kube cannot be restored, so the API server is that of an embedded control plane.
func TestRestore(t *testing.T) {
	t.Parallel()
	folder, backup := filepath.Join(t.TempDir(), "live"), filepath.Join(t.TempDir(), "backup")
	server := embedded(t, folder)
	s := newSite(t, folder+"/kubeconfig")
	s.login(s.setting(".users[0].user.token"))
	c := s.serve().ready(t)
	s.watch(c)
	s.phase("first", c)

	// The folder is safe against crashes, so the copy of a stopped server is a backup.
	require.NoError(t, server.Signal(syscall.SIGSTOP))
	run(t, "", "cp", "--archive", folder, backup)
	require.NoError(t, server.Signal(syscall.SIGCONT))
	client := c.from(t, "127.0.0.2")
	register(t, client, temporary+"lost", "1h")
	for i := range 50 {
		plain(client.KV().Put(&api.KVPair{Key: fmt.Sprint("lost/", i)}, nil)).in(t)
	}
	_, meta, err := client.KV().List("lost/", nil)
	require.NoError(t, err)
	blocked := make(chan answer[api.KVPairs], 1)
	go func() {
		blocked <- ok(client.KV().List("lost/", &api.QueryOptions{WaitIndex: meta.LastIndex, WaitTime: 2 * time.Minute}))
	}()

	s.apiServer.lead("")
	server.kill()
	require.NoError(t, os.RemoveAll(folder))
	require.NoError(t, os.Rename(backup, folder))
	embedded(t, folder)
	s.connect()
	assert.Empty(t, (<-blocked).in(t))
	expect(t, client, temporary+"lost", map[string]string{})
	s.phase("restored", c)
}

func TestAddressOfCaller(t *testing.T) {
	t.Parallel()
	apart := []string{"--user", "--map-root-user", "--net", "--mount", "--pid", "--kill-child"}
	t.Log(run(t, "", "unshare", append(apart, "bash", "address.sh", *tiphys, *python, t.TempDir())...))
}
