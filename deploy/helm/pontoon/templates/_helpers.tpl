{{- define "pontoon.labels" -}}
app.kubernetes.io/name: pontoon
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- /* Below it, each node has its name. */ -}}
{{- define "pontoon.domain" -}}
{{ .Values.domain | default (printf "%s.%s.svc.cluster.local" .Release.Name .Release.Namespace) }}
{{- end }}

{{- /* The number of this release's initial members. It must never change, so an installed release keeps its own. */ -}}
{{- define "pontoon.initialMembers" -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name }}
{{- if .Values.cluster.initialMembers }}
{{- int .Values.cluster.initialMembers }}
{{- else if $installed }}
{{- dig "metadata" "annotations" "pontoon/initial-members" "3" $installed }}
{{- else }}
{{- min .Values.replicas 3 }}
{{- end }}
{{- end }}

{{- /* The initial members, as JSON. */ -}}
{{- define "pontoon.members" -}}
{{- $members := .Values.cluster.members }}
{{- if not $members }}
{{- range until (include "pontoon.initialMembers" . | int) }}
{{- $name := printf "%s-%d" $.Release.Name . }}
{{- $peer := printf "%s.%s:10085" $name (include "pontoon.domain" $) }}
{{- $members = append $members (dict "name" $name "region" $.Values.region "peer" $peer) }}
{{- end }}
{{- end }}
{{- toJson $members }}
{{- end }}

{{- /* An entry of `services` as YAML, of a list: the chart's scope, the entry's name. */ -}}
{{- define "pontoon.service" -}}
{{- $root := index . 0 }}
{{- $port := index . 1 }}
{{- $values := get $root.Values.services $port }}
{{- $labels := include "pontoon.labels" $root | fromYaml }}
{{- $metadata := dict "name" (printf "%s-%s" $root.Release.Name $port) "labels" $labels }}
{{- with $values.annotations }}
{{- $_ := set $metadata "annotations" . }}
{{- end }}
{{- $spec := dict "type" $values.type "selector" $labels "ports" (list (dict "name" $port "port" $values.port "targetPort" $port)) }}
{{- include "pontoon.merged" (list (dict "apiVersion" "v1" "kind" "Service" "metadata" $metadata "spec" $spec | toYaml) $values.service) }}
{{- end }}

{{- /* The first port in the parentRefs of the clients' route, if there is one. */ -}}
{{- define "pontoon.gatewayPort" -}}
{{- $port := "" }}
{{- range ((.Values.routes).clients).parentRefs }}
{{- $port = $port | default .port }}
{{- end }}
{{- with $port }}
{{- int . }}
{{- end }}
{{- end }}

{{- /* The port that clients outside connect to. */ -}}
{{- define "pontoon.clientPort" -}}
{{- if include "pontoon.gatewayPort" . }}
{{- include "pontoon.gatewayPort" . }}
{{- else if .Values.services.clients }}
{{- $spec := (include "pontoon.service" (list . "clients") | fromYaml).spec }}
{{- $port := first $spec.ports }}
{{- and (eq (toString $spec.type) "NodePort") $port.nodePort | default $port.port | int }}
{{- else }}
{{- 443 }}
{{- end }}
{{- end }}

{{- /* A node's configuration, of a list: the chart's scope, the node's name. */ -}}
{{- define "pontoon.config" -}}
{{- $root := index . 0 }}
{{- $name := index . 1 }}
{{- $address := printf "%s.%s" $name (include "pontoon.domain" $root) }}
{{- $members := include "pontoon.members" $root | fromJsonArray }}
{{- $first := false }}
{{- range $members }}
{{- $first = or $first (eq .name $name) }}
{{- end }}
{{- $clientPort := include "pontoon.clientPort" $root }}
{{- with $root.Values -}}
name = {{ $name | quote }}
region = {{ .region | quote }}
data_dir = "/var/lib/pontoon"

[cluster]
name = {{ .cluster.name | quote }}
{{- with .cluster.host }}
host = {{ . | quote }}
{{- end }}
join_token_file = "/etc/pontoon/join-token/join-token"
{{- with .cluster.adminTokenSha256 }}
admin_token_sha256 = {{ . | quote }}
{{- end }}
join = {{ not $first }}
{{- if and $first (eq (toString .cluster.bootstrap) "false") }}
bootstrap = false
{{- end }}
members = [
{{- range $members }}
    { name = {{ .name | quote }}, region = {{ .region | quote }}, peer = {{ .peer | quote }} },
{{- end }}
]

[listen]
client_tls = "0.0.0.0:10443"
worker = "0.0.0.0:10086"
peer = "0.0.0.0:10085"
admin = "0.0.0.0:10080"
ops = "0.0.0.0:10083"

[advertise]
{{- with .cluster.host }}
client = "{{ . }}:{{ $clientPort }}"
{{- end }}
worker = {{ .workerAddress | default (printf "%s:10086" $address) | quote }}
peer = "{{ $address }}:10085"
admin = "{{ $address }}:10080"
ops = "{{ $address }}:10083"

[limits]
drain_notice_ms = {{ mul .drainNoticeSeconds 1000 }}
drain_deadline_ms = {{ mul .drainDeadlineSeconds 1000 }}

[tls]
ca_file = "/etc/pontoon/tls/ca.crt"
cert_file = "/etc/pontoon/tls/tls.crt"
key_file = "/etc/pontoon/tls/tls.key"
client_cert_file = "/etc/pontoon/client-tls/tls.crt"
client_key_file = "/etc/pontoon/client-tls/tls.key"
{{- end }}
{{- end }}

{{- /* What a container of ours may do: nothing that needs a privilege. */ -}}
{{- define "pontoon.confined" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- /* A value as TOML. JSON has the same syntax, except for tables. */ -}}
{{- define "pontoon.toml" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}
{{- $items = append $items (printf "%s = %s" (toJson $key) (include "pontoon.toml" $value)) }}
{{- end }}
{{- printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . }}
{{- range . }}
{{- $items = append $items (include "pontoon.toml" .) }}
{{- end }}
{{- printf "[%s]" (join ", " $items) }}
{{- else }}
{{- toJson . }}
{{- end }}
{{- end }}

{{- /* The arguments for `settings`, as a YAML list. Each key of a table is set alone, so that the table's other keys stay. */ -}}
{{- define "pontoon.settings" -}}
{{- $flat := dict }}
{{- range $key, $value := . }}
{{- if and (kindIs "map" $value) (not (contains "." $key)) }}
{{- range $inner, $one := $value }}
{{- $_ := set $flat (printf "%s.%s" $key $inner) $one }}
{{- end }}
{{- else }}
{{- $_ := set $flat $key $value }}
{{- end }}
{{- end }}
{{- range $key, $value := $flat }}
{{- if kindIs "string" $value }}
- {{ printf "--set=%s=%s" $key $value | toJson }}
{{- else if not (kindIs "invalid" $value) }}
- {{ printf "--set=%s=%s" $key (include "pontoon.toml" $value) | toJson }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Merges the second map of a list into the first. Maps are merged, the lists named here are extended, null removes a key, and
other values replace ours. A container or a port with the name of one of ours is merged into that one. */ -}}
{{- define "pontoon.merge" -}}
{{- $ours := index . 0 }}
{{- range $key, $value := index . 1 }}
{{- $present := get $ours $key }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $ours $key }}
{{- else if and (kindIs "map" $present) (kindIs "map" $value) }}
{{- include "pontoon.merge" (list $present $value) }}
{{- else if and (kindIs "slice" $present) (has $key (list "args" "env" "imagePullSecrets" "volumeMounts" "volumes")) }}
{{- $_ := set $ours $key (concat $present $value) }}
{{- else if and (kindIs "slice" $present) (has $key (list "containers" "initContainers" "ports")) }}
{{- $byName := dict }}
{{- range $present }}
{{- $_ := set $byName (toString .name) . }}
{{- end }}
{{- $added := list }}
{{- range $value }}
{{- if and .name (hasKey $byName (toString .name)) }}
{{- include "pontoon.merge" (list (get $byName .name) .) }}
{{- else }}
{{- $added = append $added . }}
{{- end }}
{{- end }}
{{- /* Init containers may fetch the model, so they run before the function. */}}
{{- $_ := set $ours $key (eq $key "initContainers" | ternary (concat $added $present) (concat $present $added)) }}
{{- else }}
{{- $_ := set $ours $key $value }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The same for a list of a YAML text and any number of maps; yields YAML. */ -}}
{{- define "pontoon.merged" -}}
{{- $ours := first . | fromYaml }}
{{- with $ours.Error }}
{{- fail . }}
{{- end }}
{{- range rest . }}
{{- include "pontoon.merge" (list $ours (deepCopy (. | default dict))) }}
{{- end }}
{{- toYaml $ours }}
{{- end }}

{{- /* A pod's user and profile under the restricted Pod Security Standard. */ -}}
{{- define "pontoon.unprivileged" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
seccompProfile: {type: RuntimeDefault}
{{- end }}
