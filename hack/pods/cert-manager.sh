# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods.sh: cert-manager issues the control plane's certificates, and renews the intermediate CA twice. The agent and
# Argo CD keep their certificates from the first one.
#
# PATH has the binary of hack/cert-manager.

# Prints the manifest that the guide tells the reader to save under this name.
manifest() { # FILE
  sed -n "/^Save this as \`$1\`/,/^\`\`\`\$/p" docs/src/cert-manager.md | sed '1,/^```yaml$/d; $d'
}

# Takes the place of cert-manager's command, which sets the same condition. It also waits for the new certificate.
cmctl() { # renew NAME --namespace argocd
  local revision condition
  revision=$(hub get certificate "$2" --output 'jsonpath={.status.revision}')
  condition=$(jq --null-input '{type: "Issuing", status: "True", reason: "ManuallyTriggered", lastTransitionTime: now | todate}')
  hub patch certificate "$2" --subresource status --type json \
    --patch "[{\"op\": \"add\", \"path\": \"/status/conditions/-\", \"value\": $condition}]"
  hub wait certificate "$2" --for "jsonpath={.status.revision}=$((revision + 1))" --timeout 2m
}

ca_key() { hub get secret argocd-agent-ca --output 'jsonpath={.data.tls\.key}' | sha256sum; }
client_secrets() {
  edge get secret argocd-agent-client-tls argocd-agent-ca --output 'jsonpath={.items[*].data}'
  hub get secret cluster-edge-1 --output 'jsonpath={.data.config}'
}
has_one_principal() { [ "$(hub get pods --selector app.kubernetes.io/component=principal --output name | wc -l)" -eq 1 ]; }

# Reads the guestbook's message through the resource proxy and the agent, with the credentials in Argo CD's cluster Secret.
read_as_argo_cd() {
  marked kubectl 1 cluster-0 'for _ in {1..10}; do
    kubectl --context edge-1 -n guestbook get configmap guestbook --output "jsonpath=message={.data.message}" && break; sleep 1; done'
}

follow first-cluster 'Before'

step "cert-manager's controllers run beside the control plane, which becomes the current context"
module=$(go list -C hack/cert-manager -m -f '{{.Dir}}' github.com/cert-manager/cert-manager)
hub apply --server-side --filename "$module/deploy/crds"
eventually hub wait --for condition=Established --filename "$module/deploy/crds"
hub config view --minify --flatten >"$scratch/kubeconfig"
export KUBECONFIG=$scratch/kubeconfig:$KUBECONFIG
cert-manager "$scratch/kubeconfig" &

# The guide's commands expect the reader's files in the working directory.
mkdir "$scratch/reader"
ln -s "$PWD"/{docs,hack,manifests} "$scratch/reader"
cd "$scratch/reader" || exit
manifest root.yaml >root.yaml
manifest certificates.yaml | sed -z "s/dnsNames:\n *- principal.example.com/ipAddresses: [$principal]/" >certificates.yaml
echo "{image: {repository: $image}, params: {principal.destination-based-mapping: true}}" >principal.yaml

follow cert-manager '[123]\.'
follow first-cluster '2\.'
tiphys agent add edge-1 --server "$principal:443" | sh
eventually says 'edge-1 +connected' tiphys status
log_in
follow first-cluster '4\.'
eventually is_deployed first guestbook
says '^2$' follow cert-manager '4\.'
issued=$(client_secrets)

for renewal in 1 2; do
  key=$(ca_key)
  follow cert-manager '5\.'
  step "after renewal $renewal, a new principal accepts the agent's and Argo CD's certificates from the first intermediate CA"
  [ "$(ca_key)" != "$key" ]
  # The old pod serves its connections until it ends.
  eventually has_one_principal
  commit "renewal-$renewal"
  hub annotate application guestbook --overwrite argocd.argoproj.io/refresh=normal
  eventually says "message=renewal-$renewal" read_as_argo_cd
  eventually tiphys validate agent
  [ "$(client_secrets)" = "$issued" ]
done
