{{- /* A node's container, before `container` is merged into it. */ -}}
{{- define "pontoon.node.container" -}}
name: node
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
args:
  - node
  - --config=/etc/pontoon/config/$(NODE).toml
  {{- include "pontoon.settings" .Values.settings | indent 2 }}
env:
  - name: NODE
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
ports:
  - {name: clients, containerPort: 10443}
  - {name: workers, containerPort: 10086}
  - {name: peer, containerPort: 10085}
  - {name: admin, containerPort: 10080}
  - {name: ops, containerPort: 10083}
readinessProbe:
  httpGet: {path: /readyz, port: ops}
  periodSeconds: 2
  failureThreshold: 2
livenessProbe:
  httpGet: {path: /livez, port: ops}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
resources: {{- toYaml .Values.resources | nindent 2 }}
securityContext: {{- include "pontoon.confined" . | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/pontoon}
  - {name: config, mountPath: /etc/pontoon/config}
  - {name: join-token, mountPath: /etc/pontoon/join-token}
  - {name: tls, mountPath: /etc/pontoon/tls}
  - {name: client-tls, mountPath: /etc/pontoon/client-tls}
{{- end }}

{{- /* A node's pod, before `pod` is merged into it. */ -}}
{{- define "pontoon.node.pod" -}}
automountServiceAccountToken: false
# Variables that begin with PONTOON_ are configuration.
enableServiceLinks: false
# A node that stops waits for load balancers, for its calls, and for its groups. The rest is margin.
terminationGracePeriodSeconds: {{ add .Values.drainNoticeSeconds .Values.drainDeadlineSeconds 50 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  {{- include "pontoon.unprivileged" . | nindent 2 }}
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "pontoon.labels" . | nindent 8 }}
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: DoNotSchedule
    labelSelector:
      matchLabels: {{- include "pontoon.labels" . | nindent 8 }}
containers:
  - {{- include "pontoon.merged" (list (include "pontoon.node.container" .) (dict "env" .Values.env "volumeMounts" .Values.extraVolumeMounts) .Values.container) | nindent 4 }}
volumes:
  - name: config
    configMap: {name: {{ .Release.Name }}}
  - name: join-token
    secret: {secretName: {{ .Values.secrets.joinToken }}, defaultMode: 0440}
  - name: tls
    secret: {secretName: {{ .Values.secrets.tls }}, defaultMode: 0440}
  - name: client-tls
    secret: {secretName: {{ .Values.secrets.clientTls | default .Values.secrets.tls }}, defaultMode: 0440}
{{- end }}
