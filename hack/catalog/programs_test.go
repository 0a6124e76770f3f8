package catalog

import (
	"encoding/csv"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// Spring has its default settings. A folder that is absent must not keep it waiting for 55 s, which `within` would not outlast.
func TestSpring(t *testing.T) {
	t.Parallel()
	s := embeddedSite(t)
	c := s.serve().ready(t)
	// A Service of the same name must not keep the program from registering.
	s.kubectl(t, "--namespace=shop", "create", "service", "clusterip", "orders", "--tcp=80")
	s.kubectl(t, "--namespace=shop", "annotate", "service", "orders", "tiphys.io/export=true")
	client := c.from(t, "127.0.0.1")
	put := func(value string) {
		plain(client.KV().Put(&api.KVPair{Key: "config/orders/limit", Value: []byte(value)}, nil)).in(t)
	}
	put("first")
	spring := launch(t, "java", "-XX:TieredStopAtLevel=1", "-Xmx256m", "--class-path", *springLibraries+"/*", "spring/Orders.java",
		"--server.address=127.0.0.1", "--server.port=0", "--spring.application.name=orders", "--spring.config.import=consul:"+c.http,
		"--spring.cloud.consul.host=127.0.0.1", "--spring.cloud.consul.port="+strings.TrimPrefix(c.http, "127.0.0.1:"),
		"--spring.cloud.consul.config.acl-token="+token, "--spring.cloud.consul.discovery.acl-token="+token,
		"--spring.cloud.consul.discovery.prefer-ip-address=true", "--spring.cloud.consul.discovery.ip-address=127.0.0.1",
		"--spring.cloud.consul.discovery.health-check-interval=1s", "--spring.cloud.consul.health-indicator.include-services-query=false")
	orders := "http://127.0.0.1:" + spring.logged(t, `Tomcat started on port (\d+)`)
	expect(t, client, "orders", map[string]string{"127.0.0.1": "passing"})
	assert.Equal(t, "first", page(t, orders+"/limit"))
	assert.JSONEq(t, `["192.0.2.1", "192.0.2.2"]`, page(t, orders+"/web"))
	for round := range 5 {
		value, began := fmt.Sprint(round), time.Now()
		put(value)
		within(t, 50*time.Second, func(c *assert.CollectT) { assert.Equal(c, value, page(c, orders+"/limit")) })
		t.Logf("a changed key is in Spring after %.1f s", time.Since(began).Seconds())
	}
}

// HAProxy asks only over UDP, and takes down each server that an answer lacks.
func TestHAProxy(t *testing.T) {
	t.Parallel()
	const servers = 40
	c := embeddedSite(t).serve().ready(t)
	for i := range servers {
		register(t, c.from(t, fmt.Sprint("127.0.1.", i+1)), "shop", "1h")
	}
	folder := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(folder, "haproxy.cfg"), fmt.Appendf(nil, `global
  stats socket %[1]s/stats
  log stdout format raw daemon
  maxconn 100
defaults
  log global
  timeout connect 1s
  timeout client 1s
  timeout server 1s
resolvers catalog
  nameserver catalog %[2]s
  accepted_payload_size 8192
  timeout resolve 200ms
  hold valid 1s
listen shop
  bind %[1]s/shop
  server-template pod 50 _shop._tcp.service.consul resolvers catalog resolve-prefer ipv4 init-addr none
`, folder, c.dns), 0o600))
	haproxy := launch(t, "haproxy", "-f", filepath.Join(folder, "haproxy.cfg"))
	up := func(t require.TestingT) (count int) {
		stats, err := net.Dial("unix", folder+"/stats")
		require.NoError(t, err)
		defer stats.Close()
		_, err = io.WriteString(stats, "show stat\n")
		require.NoError(t, err)
		rows, err := csv.NewReader(stats).ReadAll()
		require.NoError(t, err)
		const name, status = 1, 17
		for _, row := range rows {
			if strings.HasPrefix(row[name], "pod") && !strings.HasPrefix(row[status], "MAINT") {
				count++
			}
		}
		return count
	}
	until(t, func(c *assert.CollectT) { assert.Equal(c, servers, up(c)) })
	for range 25 {
		time.Sleep(refresh)
		require.Equal(t, servers, up(t))
	}
	assert.NotContains(t, haproxy.said(t), "going DOWN")
}

func page(t require.TestingT, url string) string {
	answer, err := http.Get(url)
	require.NoError(t, err)
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, answer.StatusCode, "%s", body)
	return string(body)
}
