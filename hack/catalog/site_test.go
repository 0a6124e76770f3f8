package catalog

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	datacenter = "edge-1"
	token      = "token-of-the-test"
	// Services with this prefix come and go. No client may drop any other.
	temporary = "tmp-"
)

// site is a cluster with its catalogs and the clients that watch them.
type site struct {
	t *testing.T
	// Kubeconfigs of the administrator and of the catalogs.
	admin, kubeconfig string
	datacenter        string
	// A command that catalogs are started by.
	wrapper []string
	// The catalogs reach the API server through one relay, the watchers a catalog through the other.
	apiServer, service *relay
	watchers           []*watcher
	// Targets that all watchers have to know, as SERVICE HOST:PORT.
	targets []string
}

type catalog struct {
	*process
	http, dns string
}

// newSite creates the objects of cluster.yaml.
func newSite(t *testing.T, admin string) *site {
	s := &site{t: t, admin: admin, kubeconfig: filepath.Join(t.TempDir(), "kubeconfig"), apiServer: newRelay(t, false), service: newRelay(t, true)}
	s.datacenter = datacenter
	s.kubectl(t, "create", "--filename=cluster.yaml")
	s.targets = []string{"web 192.0.2.1:8080", "web 192.0.2.2:8080"}
	s.connect()
	return s
}

// embeddedSite has an API server of its own.
func embeddedSite(t *testing.T) *site {
	folder := t.TempDir()
	embedded(t, folder, "--namespace=unused", "--allowed-namespaces=none", "--label-selector=never=ever")
	s := newSite(t, folder+"/kubeconfig")
	s.login(s.setting(".users[0].user.token"))
	return s
}

func (s *site) kubectl(t require.TestingT, args ...string) string {
	return run(t, *roles, "kubectl", append([]string{"--kubeconfig", s.admin, "--cache-dir", filepath.Dir(s.kubeconfig)}, args...)...)
}

func (s *site) setting(path string) string {
	return s.kubectl(s.t, "config", "view", "--raw", "--minify", "--output=jsonpath={"+path+"}")
}

// connect leads the catalogs to the API server of the administrator's kubeconfig.
func (s *site) connect() {
	s.apiServer.lead(strings.TrimPrefix(s.setting(".clusters[0].cluster.server"), "https://"))
}

// login writes the catalogs' kubeconfig.
func (s *site) login(bearer string) {
	require.NoError(s.t, os.WriteFile(s.kubeconfig, fmt.Appendf(nil, `current-context: it
contexts: [{name: it, context: {cluster: it, user: it}}]
clusters: [{name: it, cluster: {server: "https://%s", certificate-authority-data: %q}}]
users: [{name: it, user: {token: %q}}]
`, s.apiServer.address, s.setting(".clusters[0].cluster.certificate-authority-data"), bearer), 0o600))
	require.NoError(s.t, os.WriteFile(s.kubeconfig+".token", []byte(token+"\n"), 0o600))
}

// serve starts a catalog and waits until it listens.
func (s *site) serve() *catalog {
	p := launch(s.t, append(s.wrapper, *tiphys, "catalog", "serve", "--kubeconfig", s.kubeconfig, "--datacenter", s.datacenter,
		"--token-file", s.kubeconfig+".token", "--http-address=127.0.0.1:0", "--dns-address=127.0.0.1:0")...)
	return &catalog{p, p.logged(s.t, `the catalog listens.*http=\W*([0-9.:]+).*\n`), p.logged(s.t, `the catalog listens.*dns=\W*([0-9.:]+).*\n`)}
}

func (c *catalog) status(t require.TestingT, path string) int {
	answer, err := http.Get("http://" + c.http + path)
	require.NoError(t, err)
	require.NoError(t, answer.Body.Close())
	return answer.StatusCode
}

func (c *catalog) ready(t *testing.T) *catalog {
	until(t, func(t *assert.CollectT) { assert.Equal(t, http.StatusOK, c.status(t, "/healthz")) })
	return c
}

// from returns a client whose requests come from ADDRESS, like those of a pod.
func (c *catalog) from(t require.TestingT, address string) *api.Client {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
	client, err := api.NewClient(&api.Config{Address: c.http, Token: token, Transport: &http.Transport{DialContext: dialer.DialContext}})
	require.NoError(t, err)
	return client
}

// register adds an instance with a TTL check that passes at first. Its ID is the name, as for all replicas of a Spring application.
func register(t require.TestingT, client *api.Client, name, ttl string) {
	require.NoError(t, client.Agent().ServiceRegister(&api.AgentServiceRegistration{
		Name: name, Port: 9000, Check: &api.AgentServiceCheck{TTL: ttl, Status: api.HealthPassing},
	}))
}

// expect waits until the instances of a service have these states, by the address of their node.
func expect(t *testing.T, client *api.Client, service string, states map[string]string) {
	t.Helper()
	until(t, func(c *assert.CollectT) {
		entries, _, err := client.Health().Service(service, "", false, nil)
		require.NoError(c, err)
		found := map[string]string{}
		for _, entry := range entries {
			found[entry.Node.Address] = entry.Checks.AggregatedStatus()
		}
		assert.Equal(c, states, found, service)
	})
}

// phase makes all calls of the clients. It also adds a service: a watcher that knows it has read from this catalog.
func (s *site) phase(name string, c *catalog) {
	ok := s.t.Run(name, func(t *testing.T) {
		for _, address := range []string{"127.0.0.2", "127.0.0.3"} {
			register(t, c.from(t, address), name, "1h")
			s.targets = append(s.targets, name+" "+address+":9000")
		}
		t.Run("services", func(t *testing.T) { readServices(t, c) })
		t.Run("registration", func(t *testing.T) { registerLikeSpring(t, c) })
		t.Run("keys", func(t *testing.T) { useKeys(t, c) })
		t.Run("py-consul", func(t *testing.T) { run(t, "", *python, "calls.py", c.http, token) })
		t.Run("dig", func(t *testing.T) { dig(t, c, name) })
		for _, watcher := range s.watchers {
			watcher.has(t, s.targets)
		}
	})
	require.True(s.t, ok, "later phases build on this one")
}
