{{- /* The Secrets to mount, as JSON, by the name of the volume. Each has its name, and its keys by the parameter that names the file. */ -}}
{{- define "tiphys-agent.brokerSecrets" -}}
{{- $given := dict -}}
{{- range list
  (list "bus-credentials" (.Values.bus).credentialsSecret (dict "agent.bus-credentials" "credentials"))
  (list "message-token" (.Values.messages).tokenSecret (dict "agent.message-token-file" "token"))
  (list "bus-ca" (.Values.bus).caSecret (dict "agent.bus-ca" "ca.crt")) -}}
{{- if index . 1 }}{{ $_ := set $given (first .) (dict "name" (index . 1) "keys" (last .)) }}{{ end -}}
{{- end -}}
{{- toJson $given -}}
{{- end }}

{{- /* The parameters that the values of the brokers imply, as JSON. */ -}}
{{- define "tiphys-agent.brokerParams" -}}
{{- with (.Values.bus).url -}}
{{- if contains "@" . }}{{ fail "bus.url has credentials: put them into the Secret bus.credentialsSecret" }}{{ end -}}
{{- if and $.Values.bus.credentialsSecret (not $.Values.bus.caSecret) (not (regexMatch "tls://|//(localhost|127[.])" .)) -}}
{{- fail "bus.credentialsSecret needs TLS: write tls:// in bus.url" -}}
{{- end -}}
{{- end -}}
{{- $params := dict -}}
{{- range $key, $value := dict "agent.bus" (.Values.bus).url -}}
{{- if $value }}{{ $_ := set $params $key $value }}{{ end -}}
{{- end -}}
{{- range $volume, $secret := include "tiphys-agent.brokerSecrets" . | fromJson -}}
{{- range $key, $file := $secret.keys }}{{ $_ := set $params $key (printf "/app/config/%s/%s" $volume $file) }}{{ end -}}
{{- end -}}
{{- toJson $params -}}
{{- end }}

{{- /* The ports of the brokers, separated by commas. */ -}}
{{- define "tiphys-agent.brokerPorts" -}}
{{- $params := include "tiphys-agent.allParams" . | fromJson -}}
{{- $ports := list -}}
{{- range splitList "," (get $params "agent.bus") | compact -}}
{{- $ports = append $ports (regexFind `:[0-9]+/?$` (trim .) | trimAll ":/" | default "4222") -}}
{{- end -}}
{{- compact $ports | uniq | join "," -}}
{{- end }}
