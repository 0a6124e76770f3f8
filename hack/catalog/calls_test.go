package catalog

import (
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// answer is the result of a call that has to succeed, without the call's metadata: ok(client.Call()).in(t).
type answer[T any] struct {
	value T
	err   error
}

func ok[T, M any](value T, _ M, err error) answer[T] { return answer[T]{value, err} }

func plain[T any](value T, err error) answer[T] { return answer[T]{value, err} }

func (a answer[T]) in(t *testing.T) T {
	t.Helper()
	require.NoError(t, a.err)
	return a.value
}

// readServices makes the calls of Prometheus, Traefik, Spring and consul-template for the Service of cluster.yaml.
func readServices(t *testing.T, c *catalog) {
	client := c.from(t, "127.0.0.1")
	health, services := client.Health(), client.Catalog()
	assert.Equal(t, datacenter, plain(client.Agent().Self()).in(t)["Config"]["Datacenter"])
	assert.NotEmpty(t, plain(client.Status().Leader()).in(t))
	assert.Equal(t, []string{datacenter}, plain(services.Datacenters()).in(t))
	for _, options := range []*api.QueryOptions{{Datacenter: datacenter}, {AllowStale: true}, {UseCache: true}, {RequireConsistent: true}} {
		assert.Subset(t, ok(services.Services(options)).in(t)["web"], []string{"blue", "public"})
		entries, meta, err := health.ServiceMultipleTags("web", []string{"blue", "public"}, true, options)
		require.NoError(t, err)
		require.Len(t, entries, 2)
		assert.True(t, meta.KnownLeader)
		assert.NotEqual(t, entries[0].Node.ID+entries[0].Service.ID, entries[1].Node.ID+entries[1].Service.ID)
		assert.Equal(t, datacenter, entries[0].Node.Datacenter)
		assert.Equal(t, "shop", entries[0].Service.Meta["team"])
		assert.Equal(t, api.AgentWeights{Passing: 1, Warning: 1}, entries[0].Service.Weights)
	}
	assert.Empty(t, ok(health.ServiceMultipleTags("web", []string{"blue", "green"}, false, nil)).in(t))
	assert.Empty(t, ok(health.Service("web", "", false, &api.QueryOptions{NodeMeta: map[string]string{"rack": "none"}})).in(t))
	assert.Empty(t, ok(health.Service("unknown", "", false, nil)).in(t))
	assert.NotEmpty(t, ok(health.State(api.HealthAny, nil)).in(t))
	assert.NotEmpty(t, ok(services.Nodes(nil)).in(t))
	instances := ok(services.Service("web", "blue", nil)).in(t)
	require.Len(t, instances, 2)
	assert.Equal(t, 8080, instances[0].ServicePort)
	assert.Contains(t, ok(services.Node(instances[0].Node, nil)).in(t).Services, instances[0].ServiceID)
}

// registerLikeSpring runs two replicas with one service ID: one has an HTTP check, the other sends heartbeats.
func registerLikeSpring(t *testing.T, c *catalog) {
	const name, checked, beating = temporary + "orders", "127.0.0.4", "127.0.0.5"
	var sick atomic.Bool
	listener := plain(net.Listen("tcp", checked+":0")).in(t)
	defer listener.Close()
	go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if sick.Load() || r.URL.Path != "/actuator/health" {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	_, port, err := net.SplitHostPort(listener.Addr().String())
	require.NoError(t, err)
	first, second := c.from(t, checked), c.from(t, beating)
	for client, check := range map[*api.Client]*api.AgentServiceCheck{
		first:  {HTTP: "http://localhost:" + port + "/actuator/health", Interval: "1s"},
		second: {TTL: "1h"},
	} {
		require.NoError(t, client.Agent().ServiceRegister(&api.AgentServiceRegistration{ID: "orders-80", Name: name, Port: 80, Check: check}))
	}
	// After a restart, this takes until the Lease has expired.
	expect(t, first, name, map[string]string{checked: "passing", beating: "critical"})
	require.NoError(t, second.Agent().PassTTL("service:orders-80", ""))
	sick.Store(true)
	expect(t, first, name, map[string]string{checked: "critical", beating: "passing"})
	assert.Len(t, ok(first.Health().Checks(name, nil)).in(t), 2)
	assert.Len(t, ok(first.Health().Service(name, "", true, nil)).in(t), 1)

	require.NoError(t, first.Agent().ServiceDeregister("orders-80"))
	require.NoError(t, second.Agent().EnableServiceMaintenance("orders-80", "out of service"))
	expect(t, first, name, map[string]string{beating: api.HealthMaint})
	require.NoError(t, second.Agent().DisableServiceMaintenance("orders-80"))
	expect(t, first, name, map[string]string{beating: "passing"})
	require.NoError(t, second.Agent().ServiceDeregister("orders-80"))
	expect(t, first, name, map[string]string{})
}

// useKeys makes the calls of Spring, consul-template and Go programs. It leaves no key behind.
func useKeys(t *testing.T, c *catalog) {
	keys := c.from(t, "127.0.0.1").KV()
	fleet := ok(keys.List("config/web/", nil)).in(t)
	require.Len(t, fleet, 1)
	assert.Equal(t, "config/web/limit=50", fleet[0].Key+"="+string(fleet[0].Value))

	missing, meta, err := keys.Get("go/a", nil)
	require.NoError(t, err)
	require.Nil(t, missing)
	require.NotZero(t, meta.LastIndex)
	blocked := make(chan answer[*api.KVPair], 1)
	go func() {
		blocked <- ok(keys.Get("go/a", &api.QueryOptions{WaitIndex: meta.LastIndex, WaitTime: 2 * time.Minute}))
	}()
	pair := &api.KVPair{Key: "go/a", Value: []byte{0, 0xff}, Flags: 1 << 63}
	assert.True(t, ok(keys.CAS(pair, nil)).in(t), "index 0 creates a key")
	assert.False(t, ok(keys.CAS(pair, nil)).in(t), "index 0 changes no key")
	stored := (<-blocked).in(t)
	require.NotNil(t, stored)
	assert.Equal(t, []any{pair.Value, pair.Flags}, []any{stored.Value, stored.Flags})
	stored.Value = []byte("second")
	assert.True(t, ok(keys.CAS(stored, nil)).in(t))
	assert.False(t, ok(keys.CAS(stored, nil)).in(t), "the index is old")
	assert.False(t, ok(keys.DeleteCAS(stored, nil)).in(t), "the index is old")

	plain(keys.Put(&api.KVPair{Key: "go/b/c d"}, nil)).in(t)
	assert.Equal(t, []string{"go/a", "go/b/"}, ok(keys.Keys("go/", "/", nil)).in(t))
	plain(keys.Delete("go/a", nil)).in(t)
	assert.Equal(t, []string{"go/b/c d"}, ok(keys.Keys("go/", "", nil)).in(t))
	plain(keys.DeleteTree("go/", nil)).in(t)
	assert.Empty(t, ok(keys.List("go/", nil)).in(t))
}

func dig(t *testing.T, c *catalog, registered string) {
	host, port, err := net.SplitHostPort(c.dns)
	require.NoError(t, err)
	for _, transport := range []string{"+notcp", "+tcp"} {
		ask := func(args ...string) string {
			return run(t, "", "dig", append([]string{"-r", "@" + host, "-p", port, transport}, args...)...)
		}
		for _, name := range []string{"web.service.consul", "blue.web.service." + datacenter + ".consul"} {
			assert.ElementsMatch(t, []string{"192.0.2.1", "192.0.2.2"}, strings.Fields(ask("+short", name)), name)
		}
		// Two records, each with priority, weight, port and target.
		records := strings.Fields(ask("+short", "_"+registered+"._tcp.service.consul", "SRV"))
		require.Len(t, records, 8)
		assert.Equal(t, "9000", records[2])
		assert.ElementsMatch(t, []string{"127.0.0.2", "127.0.0.3"}, []string{ask("+short", records[3]), ask("+short", records[7])})
		assert.Regexp(t, `(?s)status: NXDOMAIN.*\sSOA\s`, ask("unknown.service.consul"))
	}
}
