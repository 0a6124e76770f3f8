# shellcheck shell=bash disable=SC2154,SC2034  # hack/pods.sh sets the variables, and the guide reads those that are set here.
# Part of hack/pods.sh: Argo CD installs the principal from Git, and a declared cluster joins, is rebuilt and leaves.

fleet=$scratch/git keys=$scratch/keys apps=$repository expires=$(date -u -d tomorrow +%FT%TZ)
git -C "$fleet" config user.name a
git -C "$fleet" config user.email a@example.com
git -C "$fleet" remote add origin "$repository"
git -C "$fleet" push --set-upstream origin main

follow first-cluster 'Before'
eventually hub get appproject default
# This takes the place of a webhook, so that no step waits for Argo CD to poll.
while sleep 3; do hub annotate application control-plane argocd.argoproj.io/refresh=normal >/dev/null 2>&1 || true; done &

follow gitops '(Before|[0-9])'
eventually is_deployed first guestbook

step "the principal has completed the cluster Secret, and Argo CD sees no drift"
credentials() { hub get secret cluster-edge-1 --output 'jsonpath={.data.config}'; }
before=$(credentials)
[ -n "$before" ]
eventually hub wait application control-plane tiphys-principal --for 'jsonpath={.status.sync.status}=Synced' --timeout 0

step "another sync of the chart keeps the CA"
hub patch application tiphys-principal --type merge --patch '{"operation": {"sync": {}}, "status": {"operationState": null}}'
eventually hub wait application tiphys-principal --for 'jsonpath={.status.operationState.phase}=Succeeded' --timeout 0
tiphys pki dump --cert | diff "$keys/ca.crt" -

step "a rebuilt cluster takes the name without an approval"
helm uninstall tiphys-agent --kube-context cluster-1 -n argocd --wait
edge delete namespace argocd guestbook
eventually says 'edge-1 .*disconnected' tiphys agent list
# The UID of kube-system cannot be changed, so the registry is told that the name has belonged to another cluster.
hub patch configmap tiphys-agents-f --patch '{"data": {"edge-1": "{\"accepted\": true, \"cluster\": \"former\"}"}}'
follow gitops '4\.'
eventually is_deployed first guestbook
eventually says '"replaced":"former"' hub get configmap tiphys-agents-f --output 'jsonpath={.data.edge-1}'
[ "$(credentials)" = "$before" ]

follow gitops 'Remove'
is_deployed first guestbook

follow join-tokens 'One token'
step "the token for many clusters gives its labels, and each name once"
join_as() { TIPHYS_JOIN_CA_DATA=$(cat "$keys/ca.crt") tiphys join --server "$principal:443" --token "$token" --name "$1" --replace; }
join_as store-1
says cluster-store-1 hub get secrets --selector env=production,type=store
says 'is in use' join_as store-1
says 'only for the names' join_as edge-1
