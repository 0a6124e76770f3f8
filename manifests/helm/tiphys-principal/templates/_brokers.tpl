{{- /* The Secrets to mount, as JSON, by the name of the volume. Each has its name, and its keys by the parameter that names the file. */ -}}
{{- define "tiphys-principal.brokerSecrets" -}}
{{- $given := dict -}}
{{- range list
  (list "bus-credentials" (.Values.bus).credentialsSecret (dict "principal.bus-credentials" "credentials"))
  (list "bus-ca" (.Values.bus).caSecret (dict "principal.bus-ca" "ca.crt"))
  (list "kafka-ca" (.Values.kafka).caSecret (dict "principal.kafka-ca-path" "ca.crt"))
  (list "kafka-client" (.Values.kafka).clientSecret (dict "principal.kafka-cert-path" "tls.crt" "principal.kafka-key-path" "tls.key"))
  (list "kafka-password" (.Values.kafka).passwordSecret (dict "principal.kafka-password-file" "password")) -}}
{{- if index . 1 }}{{ $_ := set $given (first .) (dict "name" (index . 1) "keys" (last .)) }}{{ end -}}
{{- end -}}
{{- toJson $given -}}
{{- end }}

{{- /* The parameters that the values of the brokers imply, as JSON. */ -}}
{{- define "tiphys-principal.brokerParams" -}}
{{- with (.Values.bus).url -}}
{{- if contains "@" . }}{{ fail "bus.url has credentials: put them into the Secret bus.credentialsSecret" }}{{ end -}}
{{- if and $.Values.bus.credentialsSecret (not $.Values.bus.caSecret) (not (regexMatch "tls://|//(localhost|127[.])" .)) -}}
{{- fail "bus.credentialsSecret needs TLS: write tls:// in bus.url" -}}
{{- end -}}
{{- end -}}
{{- $params := dict -}}
{{- range $key, $value := dict "principal.bus" (.Values.bus).url "principal.kafka-brokers" (.Values.kafka).brokers "principal.kafka-username" (.Values.kafka).username -}}
{{- if $value }}{{ $_ := set $params $key $value }}{{ end -}}
{{- end -}}
{{- range $volume, $secret := include "tiphys-principal.brokerSecrets" . | fromJson -}}
{{- range $key, $file := $secret.keys }}{{ $_ := set $params $key (printf "/app/config/%s/%s" $volume $file) }}{{ end -}}
{{- end -}}
{{- toJson $params -}}
{{- end }}

{{- /* The ports of the brokers, separated by commas. */ -}}
{{- define "tiphys-principal.brokerPorts" -}}
{{- $params := include "tiphys-principal.allParams" . | fromJson -}}
{{- $ports := list -}}
{{- range splitList "," (get $params "principal.bus") | compact -}}
{{- $ports = append $ports (regexFind `:[0-9]+/?$` (trim .) | trimAll ":/" | default "4222") -}}
{{- end -}}
{{- range splitList "," (get $params "principal.kafka-brokers") -}}
{{- $ports = append $ports (regexFind `:[0-9]+$` (trim .) | trimPrefix ":") -}}
{{- end -}}
{{- compact $ports | uniq | join "," -}}
{{- end }}
