package catalog

import (
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/discovery/consul"
	"github.com/prometheus/prometheus/discovery/targetgroup"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/traefik/paerser/types"
	"github.com/traefik/traefik/v3/pkg/config/dynamic"
	"github.com/traefik/traefik/v3/pkg/provider/consulcatalog"
	"github.com/traefik/traefik/v3/pkg/safe"
)

const refresh = 200 * time.Millisecond

// watcher keeps the targets of a client that runs through all phases, as SERVICE HOST:PORT, and each one that it has dropped.
type watcher struct {
	name             string
	mutex            sync.Mutex
	targets, dropped []string
}

func (w *watcher) set(targets []string) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for _, target := range w.targets {
		if !slices.Contains(targets, target) {
			w.dropped = append(w.dropped, target)
		}
	}
	w.targets = slices.DeleteFunc(targets, func(target string) bool { return strings.HasPrefix(target, temporary) })
}

// has waits until the client has exactly these targets. It must never have dropped one.
func (w *watcher) has(t *testing.T, targets []string) {
	var dropped []string
	until(t, func(c *assert.CollectT) {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		if dropped = slices.Clone(w.dropped); len(dropped) == 0 {
			assert.ElementsMatch(c, targets, w.targets, w.name)
		}
	})
	assert.Empty(t, dropped, "%s has dropped targets", w.name)
	t.Logf("%s: %d targets, %d dropped", w.name, len(targets), len(dropped))
}

// watch starts the watchers, at the catalog C.
func (s *site) watch(c *catalog) {
	s.service.lead(c.http)
	s.watchers = []*watcher{discover(s.t, s.service.address), provide(s.t, s.service.address, false), provide(s.t, s.service.address, true)}
}

// discover runs Prometheus' service discovery.
func discover(t *testing.T, address string) *watcher {
	config := consul.DefaultSDConfig
	config.Server, config.Token, config.RefreshInterval = address, token, model.Duration(refresh)
	metrics := config.NewDiscovererMetrics(prometheus.NewRegistry(), nil)
	discovery, err := consul.NewDiscovery(&config, slog.New(slog.DiscardHandler), metrics)
	require.NoError(t, err)
	w, updates := &watcher{name: "Prometheus"}, make(chan []*targetgroup.Group)
	go discovery.Run(t.Context(), updates)
	go func() {
		services := map[string][]string{}
		for groups := range updates {
			for _, group := range groups {
				services[group.Source] = nil
				for _, target := range group.Targets {
					// A rule of users: keep the healthy targets of this datacenter.
					if target["__meta_consul_health"] == "passing" && group.Labels["__meta_consul_dc"] == datacenter {
						services[group.Source] = append(services[group.Source], group.Source+" "+string(target[model.AddressLabel]))
					}
				}
			}
			w.set(slices.Concat(slices.Collect(maps.Values(services))...))
		}
	}()
	return w
}

// provide runs Traefik's provider, with blocking queries or by polling.
func provide(t *testing.T, address string, watch bool) *watcher {
	var builder consulcatalog.ProviderBuilder
	builder.SetDefaults()
	builder.Endpoint.Address, builder.Endpoint.Token = address, token
	builder.Watch, builder.RefreshInterval = watch, types.Duration(refresh)
	provider := builder.BuildProviders()[0]
	w, updates := &watcher{name: map[bool]string{false: "Traefik, polling", true: "Traefik, watching"}[watch]}, make(chan dynamic.Message)
	require.NoError(t, provider.Init())
	require.NoError(t, provider.Provide(updates, safe.NewPool(t.Context())))
	go func() {
		for update := range updates {
			var targets []string
			for name, service := range update.Configuration.HTTP.Services {
				for _, server := range service.LoadBalancer.Servers {
					targets = append(targets, name+" "+strings.TrimPrefix(server.URL, "http://"))
				}
			}
			w.set(targets)
		}
	}()
	return w
}
