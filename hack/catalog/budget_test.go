package catalog

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
)

// The chart's.
const memoryLimit = 256 << 20

// The kernel kills the catalog above its limit. It gets all that it accepts of each kind at once, and then starts again with that. That takes
// all processors, so no other test runs beside it.
func TestBudget(t *testing.T) {
	s, group := embeddedSite(t), fmt.Sprint("tiphys-catalog-", os.Getpid())
	t.Cleanup(func() { run(t, "", "./limited.sh", group) })
	s.wrapper = []string{"./limited.sh", group, fmt.Sprint(memoryLimit)}
	c := s.serve().ready(t)
	report := func(step string) {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", c.Pid))
		require.NoError(t, err)
		require.Equal(t, http.StatusOK, c.status(t, "/healthz"))
		t.Logf("%s: %s", step, strings.Fields(strings.Join(regexp.MustCompile(`(VmHWM|RssAnon).*`).FindAllString(string(status), -1), " ")))
	}

	export(t, s, 200)
	client := c.from(t, "127.0.0.2")
	until(t, func(a *assert.CollectT) {
		var refused int
		_, after, _ := strings.Cut(page(a, "http://"+c.http+"/metrics"), "\ntiphys_catalog_refused_imports ")
		_, err := fmt.Sscan(after, &refused)
		require.NoError(a, err)
		known, err := client.Catalog().Datacenters()
		require.NoError(a, err)
		assert.Len(a, known, 1+200)
		assert.Less(a, refused, 190)
	})
	report("200 clusters export 1,000 instances each")

	// A check of the node is repeated for each instance, so this answer is 150 times larger than its registrations.
	for i := range 150 {
		require.NoError(t, client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "wide", ID: fmt.Sprint(i)}))
	}
	require.NoError(t, client.Agent().CheckRegister(&api.AgentCheckRegistration{
		Name: "disk", Notes: strings.Repeat("n", 4000), AgentServiceCheck: api.AgentServiceCheck{TTL: "1h"},
	}))
	value := bytes.Repeat([]byte{0xff}, 500<<10)
	keys := fill(t, func(i int) error {
		_, err := client.KV().Put(&api.KVPair{Key: fmt.Sprint("large/", i), Value: value}, nil)
		return err
	})
	// Short tags take the most memory for each byte of a request.
	tags := strings.Split(strings.Repeat("a", 7000), "")
	services := fill(t, func(i int) error {
		return c.from(t, fmt.Sprintf("127.1.%d.%d", i/250, i%250+1)).Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "tagged", Tags: tags})
	})
	report(fmt.Sprintf("and %d keys of 500 KiB, %d services with 7,000 tags", keys, services))

	var idle []net.Conn
	for range 9000 {
		connection, err := net.Dial("tcp", c.http)
		require.NoError(t, err)
		idle = append(idle, connection)
		// The catalog closes those that it has no room for.
		_, _ = fmt.Fprintf(connection, "GET /livez HTTP/1.1\r\nUnfinished: %s", strings.Repeat("x", 60_000))
	}
	for _, connection := range idle {
		require.NoError(t, connection.Close())
	}
	// Until the catalog has noticed their end, they take the room that the next step needs.
	until(t, func(a *assert.CollectT) {
		files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", c.Pid))
		require.NoError(a, err)
		assert.Less(a, len(files), 200)
	})
	c.ready(t)
	report("and 9,000 long heads")

	for _, step := range []string{"and %d blocked queries, large answers", "after a restart, %d blocked queries"} {
		ctx, release := context.WithCancel(t.Context())
		blocked := block(ctx, t, c)
		var readers sync.WaitGroup
		for _, path := range []string{"kv/large/?recurse&", "health/service/tagged?", "health/service/wide?", "health/state/any?dc=c0&"} {
			for range 3 {
				readers.Go(func() {
					answer, err := http.Get("http://" + c.http + "/v1/" + path + "token=" + token)
					if assert.NoError(t, err, path) {
						defer answer.Body.Close()
						_, err = io.Copy(io.Discard, answer.Body)
						assert.NoError(t, err, path)
						assert.Contains(t, []int{http.StatusOK, http.StatusTooManyRequests}, answer.StatusCode, path)
					}
				})
			}
		}
		readers.Wait()
		report(fmt.Sprintf(step, blocked))
		release()
		until(t, func(a *assert.CollectT) {
			pair, _, err := c.from(a, "127.0.0.2").KV().Get("large/0", nil)
			require.NoError(a, err)
			assert.True(a, bytes.Equal(value, pair.Value))
		})
		if strings.HasPrefix(step, "and") {
			c.kill()
			c = s.serve().ready(t)
		}
	}
}

// export writes the copies of COUNT clusters' exports as an agent without a limit would.
func export(t *testing.T, s *site, count int) {
	config, err := clientcmd.BuildConfigFromFlags("", s.admin)
	require.NoError(t, err)
	config.QPS, config.ContentType = -1, "application/json"
	maps := kubernetes.NewForConfigOrDie(config).CoreV1().ConfigMaps("tiphys-catalog")
	for cluster := range count {
		var nodes []json.RawMessage
		for i := range 1000 {
			nodes = append(nodes, fmt.Appendf(nil, `{"address":"10.%[1]d.%[2]d.%[3]d","services":[{"id":%[4]q,"port":8080,"about":{"name":"web%[5]d",
				"tags":["k8s"],"meta":{"external-source":"kubernetes","external-k8s-ns":"shop","external-k8s-ref-kind":"Pod",
				"external-k8s-ref-name":%[4]q,"port-http":"8080"},"weights":{"passing":1,"warning":1}}}],
				"checks":[{"id":%[4]q,"name":"Kubernetes Readiness Check","service":%[4]q,"status":"passing"}]}`,
				cluster, i/250, i%250, fmt.Sprintf("web-5d9c7b6f4-%03d%04d", cluster, i), i%20))
		}
		text, err := json.Marshal(map[string]any{"nodes": nodes, "keys": []string{}})
		require.NoError(t, err)
		name := fmt.Sprint("c", cluster)
		_, err = maps.Create(t.Context(), &core.ConfigMap{
			ObjectMeta: meta.ObjectMeta{
				Name: "exports." + name, Labels: map[string]string{"tiphys.io/kv": "true"}, Annotations: map[string]string{"tiphys.io/exported-by": name},
			},
			Data: map[string]string{"exports.json": string(text)},
		}, meta.CreateOptions{})
		require.NoError(t, err)
	}
}

// fill writes until the catalog refuses for lack of room, and returns the number of writes.
func fill(t *testing.T, write func(i int) error) (count int) {
	for ; count < 5000; count++ {
		if err := write(count); err != nil {
			require.ErrorContains(t, err, "code: 413")
			require.Positive(t, count)
			return count
		}
	}
	require.FailNow(t, "the catalog accepts everything")
	return count
}

// block opens queries that wait, until one is refused. It returns their number.
func block(ctx context.Context, t *testing.T, c *catalog) int {
	_, known, err := c.from(t, "127.0.0.2").Health().Service("web", "", false, nil)
	require.NoError(t, err)
	var connections []net.Conn
	for c.status(t, "/v1/status/leader") == http.StatusOK {
		for range 50 {
			connection, err := net.Dial("tcp", c.http)
			require.NoError(t, err)
			context.AfterFunc(ctx, func() { connection.Close() })
			_, err = fmt.Fprintf(connection, "GET /v1/health/service/web?index=%d&token=%s HTTP/1.1\r\nHost: catalog\r\n\r\n", known.LastIndex, token)
			require.NoError(t, err)
			connections = append(connections, connection)
		}
	}
	require.Greater(t, len(connections), 1000)
	// Some end, so that the large reads are served. On a busy machine, queries that were still on their way take that room.
	until(t, func(a *assert.CollectT) {
		if len(connections) > 1000 {
			for _, connection := range connections[:200] {
				require.NoError(a, connection.Close())
			}
			connections = connections[200:]
		}
		time.Sleep(time.Second)
		assert.Equal(a, http.StatusOK, c.status(a, "/v1/status/leader"))
	})
	return len(connections)
}
