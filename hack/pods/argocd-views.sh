# shellcheck shell=bash disable=SC2154  # hack/pods.sh sets the variables.
# Part of hack/pods/direct-clusters.sh and hack/pods/handover.sh: what Argo CD's UI shows of the fixture's Applications, asked of
# its server as the UI does. Needs `log_in`.

argocd_token() { sed -n 's/.*auth-token: //p' "$scratch/argocd"; }

argocd_api() { # PATH [TOKEN]
  curl --silent --show-error --fail-with-body --insecure --max-time 20 --header "Authorization: Bearer ${2:-$(argocd_token)}" \
    "https://$argocd_address/api/v1/$1"
}

guestbook_pod() { edge --namespace single get pods --output "jsonpath={.items[0].metadata.$1}"; } # FIELD

shows_all_views() {
  local pod uid
  pod=$(guestbook_pod name) uid=$(guestbook_pod uid)
  eventually says "Pod/$pod" argocd app get single --output tree
  eventually says '^< +message: by hand$' argocd app diff drifted
  eventually says "$uid" argocd_api "applications/single/resource?namespace=single&resourceName=$pod&version=v1&kind=Pod"
  eventually says '"reason":"Started"' argocd_api "applications/single/events?resourceNamespace=single&resourceName=$pod&resourceUID=$uid"
  eventually says '^serving$' argocd app logs single
  eventually says "^$server +production +v?1\.[0-9.]+ +Successful" argocd cluster list
}

# Opens the web terminal in the guestbook's pod, types a line, and prints all that the server sends in three seconds.
type_in_terminal() { # LINE of at most 80 characters
  local query message="{\"operation\": \"stdin\", \"data\": \"$1\\n\"}"
  query="pod=$(guestbook_pod name)&container=tools&namespace=single&shell=sh&appName=single&appNamespace=argocd&projectName=shop"
  {
    printf '%s\r\n' "GET /terminal?$query HTTP/1.1" "Host: $argocd_address" "Cookie: argocd.token=$(argocd_token)" \
      'Connection: Upgrade' 'Upgrade: websocket' 'Sec-WebSocket-Version: 13' "Sec-WebSocket-Key: $(openssl rand -base64 16)" ''
    sleep 1
    # A WebSocket text frame. Its mask is zero, so the message follows as it is.
    printf '\x81%b\0\0\0\0%s' "\\x$(printf %x $((0x80 + ${#message})))" "$message"
    sleep 2
  } | timeout 10 openssl s_client -connect "$argocd_address" -quiet -no_ign_eof 2>&1 | tr -cd '[:print:]\n'
}

# The terminal echoes the input, so the expected output must not occur in it.
# shellcheck disable=SC2016
opens_a_terminal() { eventually says "42 on $(guestbook_pod name)" type_in_terminal 'echo $((6 * 7)) on $(hostname)'; }
