package catalog

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A service that is registered on one cluster is found on another, also if the link was cut meanwhile. It logs how long that takes.
func TestAcrossClusters(t *testing.T) {
	t.Parallel()
	folder := t.TempDir()
	principal, hub := embedded(t, folder, "--catalog"), folder+"/kubeconfig"
	kubectl := func(kubeconfig string, args ...string) {
		run(t, "", "kubectl", append([]string{"--kubeconfig", kubeconfig, "--cache-dir", t.TempDir()}, args...)...)
	}
	kubectl(hub, "create", "namespace", "tiphys-catalog")
	address := principal.logged(t, `accepting agents.*address=\W*([0-9.:]+)`)
	join := func(name string) (*catalog, *relay, *process) {
		s, link := embeddedSite(t), newRelay(t, false)
		s.datacenter = name
		link.lead(address)
		kubectl(s.admin, "create", "namespace", "argocd")
		kubectl(hub, "create", "namespace", name)
		run(t, "", *tiphys, "pki", "issue", "agent", name, "--kubeconfig", hub, "--agent-kubeconfig", s.admin)
		agent := start(t, "agent", "--kubeconfig", s.admin, "--namespace=argocd", "--agent-mode=managed", "--creds=mtls:any", "--catalog",
			"--server-address=localhost", "--server-port="+strings.TrimPrefix(link.address, "127.0.0.1:"), "--redis-addr=none",
			"--metrics-port=0", "--healthz-port=0")
		return s.serve().ready(t), link, agent
	}
	exporter, link, agent := join("edge-1")
	importer, _, _ := join("edge-2")
	found := func(name string) {
		until(t, func(c *assert.CollectT) {
			entries, _, err := importer.from(c, "127.0.0.1").Health().Service(name, "", true, &api.QueryOptions{Datacenter: "edge-1"})
			require.NoError(c, err)
			require.Len(c, entries, 1)
			assert.Equal(c, "127.0.0.2", entries[0].Node.Address)
		})
	}
	pod := exporter.from(t, "127.0.0.2")
	register(t, pod, "first", "1h")
	found("first")
	for round := range 5 {
		name, began := fmt.Sprint("db-", round), time.Now()
		register(t, pod, name, "1h")
		found(name)
		t.Logf("a registration is on the other cluster after %.1f s", time.Since(began).Seconds())
	}
	host, port, _ := strings.Cut(importer.dns, ":")
	assert.Equal(t, "127.0.0.2", run(t, "", "dig", "@"+host, "-p", port, "+short", "db-0.service.edge-1.consul"))

	link.lead("")
	agent.logged(t, `(not connected to the principal)`)
	register(t, pod, "late", "1h")
	link.lead(address)
	agent.logged(t, `(?s)not connected to the principal.*(connected to the principal\S* \S*tiphys)`)
	began := time.Now()
	found("late")
	t.Logf("after a cut link, it is there %.1f s after the agent", time.Since(began).Seconds())
}
