// Command network tells whether Services and NetworkPolicies let pods reach each other, without a cluster.
//
//	network MANIFEST... <<<'allow argocd-server argocd-agent-redis-proxy:6379'
//
// All objects count as being in one namespace. Each line of the input has "allow" or "deny", a pod by its label
// app.kubernetes.io/name, and a Service with its port. "outside" stands for a host outside of the cluster, on either side, and
// "stranger" for a pod without labels. The exit code is 1 if a line does not hold.
package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	networking "k8s.io/api/networking/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/yaml"
)

// A pod, or nil for a host outside of the cluster.
type host = *core.PodTemplateSpec

type namespace struct {
	pods     []host
	services map[string]core.ServiceSpec
	policies []networking.NetworkPolicySpec
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func convert[T any](object map[string]any) *T {
	var typed T
	return must(&typed, runtime.DefaultUnstructuredConverter.FromUnstructured(object, &typed))
}

func (n *namespace) read(path string) {
	file := must(os.Open(path))
	defer file.Close()
	for decoder := yaml.NewYAMLToJSONDecoder(file); ; {
		var object map[string]any
		if err := decoder.Decode(&object); errors.Is(err, io.EOF) {
			return
		} else if err != nil {
			log.Fatalf("%s: %v", path, err)
		}
		switch object["kind"] {
		case "Deployment":
			n.pods = append(n.pods, &convert[apps.Deployment](object).Spec.Template)
		case "StatefulSet":
			n.pods = append(n.pods, &convert[apps.StatefulSet](object).Spec.Template)
		case "Pod":
			n.pods = append(n.pods, convert[core.PodTemplateSpec](object))
		case "Service":
			service := convert[core.Service](object)
			n.services[service.Name] = service.Spec
		case "NetworkPolicy":
			n.policies = append(n.policies, convert[networking.NetworkPolicy](object).Spec)
		}
	}
}

func selects(selector *meta.LabelSelector, pod host) bool {
	return pod != nil && must(meta.LabelSelectorAsSelector(selector)).Matches(labels.Set(pod.Labels))
}

func (n *namespace) pod(wanted map[string]string) host {
	at := slices.IndexFunc(n.pods, func(pod host) bool { return selects(&meta.LabelSelector{MatchLabels: wanted}, pod) })
	if at < 0 {
		log.Fatalf("no pod has the labels %v", wanted)
	}
	return n.pods[at]
}

// number resolves a named port at a pod; 0 if the pod has none of that name.
func number(port intstr.IntOrString, pod host) int32 {
	if port.Type == intstr.String && pod != nil {
		for _, container := range pod.Spec.Containers {
			for _, named := range container.Ports {
				if named.Name == port.StrVal {
					return named.ContainerPort
				}
			}
		}
	}
	return port.IntVal
}

// resolve returns the pod and port behind an address. Policies see these, not the Service.
func (n *namespace) resolve(address string) (host, int32) {
	name, text, _ := strings.Cut(address, ":")
	wanted := int32(must(strconv.ParseInt(text, 10, 32)))
	if name == "outside" {
		return nil, wanted
	}
	for _, port := range n.services[name].Ports {
		if port.Port == wanted {
			pod := n.pod(n.services[name].Selector)
			if target := number(port.TargetPort, pod); target != 0 {
				return pod, target
			}
		}
	}
	log.Fatalf("no Service leads from %s to the port of a pod", address)
	return nil, 0
}

func (n *namespace) allows(from, to host, port int32) bool {
	matches := func(peers []networking.NetworkPolicyPeer, ports []networking.NetworkPolicyPort, other host) bool {
		// Peers by namespace or address match nobody here.
		isPeer := slices.ContainsFunc(peers, func(peer networking.NetworkPolicyPeer) bool {
			return peer.NamespaceSelector == nil && selects(peer.PodSelector, other)
		})
		isPort := slices.ContainsFunc(ports, func(it networking.NetworkPolicyPort) bool {
			return (it.Protocol == nil || *it.Protocol == core.ProtocolTCP) && (it.Port == nil || number(*it.Port, to) == port)
		})
		return (len(peers) == 0 || isPeer) && (len(ports) == 0 || isPort)
	}
	var limitsIngress, limitsEgress, mayEnter, mayLeave bool
	for _, policy := range n.policies {
		if selects(&policy.PodSelector, to) && slices.Contains(policy.PolicyTypes, networking.PolicyTypeIngress) {
			limitsIngress = true
			for _, rule := range policy.Ingress {
				mayEnter = mayEnter || matches(rule.From, rule.Ports, from)
			}
		}
		if selects(&policy.PodSelector, from) && slices.Contains(policy.PolicyTypes, networking.PolicyTypeEgress) {
			limitsEgress = true
			for _, rule := range policy.Egress {
				mayLeave = mayLeave || matches(rule.To, rule.Ports, to)
			}
		}
	}
	return (!limitsIngress || mayEnter) && (!limitsEgress || mayLeave)
}

func main() {
	log.SetFlags(0)
	n := namespace{services: map[string]core.ServiceSpec{}}
	for _, path := range os.Args[1:] {
		n.read(path)
	}
	code := 0
	for _, line := range strings.Split(strings.TrimSpace(string(must(io.ReadAll(os.Stdin)))), "\n") {
		words := strings.Fields(line)
		if len(words) != 3 || (words[0] != "allow" && words[0] != "deny") {
			log.Fatalf("%q is not: allow|deny POD SERVICE:PORT", line)
		}
		var from host
		switch words[1] {
		case "outside":
		case "stranger":
			from = &core.PodTemplateSpec{}
		default:
			from = n.pod(map[string]string{"app.kubernetes.io/name": words[1]})
		}
		if to, port := n.resolve(words[2]); n.allows(from, to, port) != (words[0] == "allow") {
			fmt.Fprintln(os.Stderr, "does not hold:", line)
			code = 1
		}
	}
	os.Exit(code)
}
