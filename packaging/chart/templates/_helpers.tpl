{{- define "causeway.selector" -}}
app.kubernetes.io/name: causeway
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "causeway.labels" -}}
{{- mustMerge (include "causeway.selector" . | fromYaml) .Values.labels | toYaml }}
{{- end }}

{{- define "causeway.podNetworks" -}}
{{- if not .Values.podNetworks }}
  {{- fail "Set podNetworks to the networks of the pods, such as {10.244.0.0/16}: imports and connections to pods need them." }}
{{- end }}
{{- toJson .Values.podNetworks }}
{{- end }}

{{- /* The name of an import's port on the pods. It follows from the remote service, so that a pod with older values never gets
       connections for another service. */}}
{{- define "causeway.importPort" -}}
i-{{ printf "%s %v" .service (.listenerPort | default .port) | sha256sum | trunc 12 }}
{{- end }}

{{- /* The configuration whose changes need a restart. */}}
{{- define "causeway.settings" -}}
{{- $peers := list }}
{{- range until (int .Values.replicas) }}
  {{- $peers = append $peers (printf "%s-%d.%s-servers.%s.svc.%s" $.Release.Name . $.Release.Name $.Release.Namespace $.Values.clusterDomain) }}
{{- end }}
{{- $gateway := dict "listen" "none" }}
{{- with .Values.gateway.public }}
  {{- $gateway = dict "listen" "0.0.0.0:443" "advertise" (list .) }}
{{- end }}
{{- with .Values.gateway.proxy }}
  {{- $_ := set $gateway "proxy" . }}
{{- end }}
{{- $settings := dict "bootstrap_expect" .Values.replicas "retry_join" $peers "retry_interval" "2s" "client_addr" "0.0.0.0" "auto_reload_config" true "gateway" $gateway }}
{{- /* CoreDNS sends the queries of the whole cluster from a few addresses, which the rate limit would take for a flood. */}}
{{- $_ := set $settings "dns_config" (dict "udp_trusted" (concat (list "127.0.0.0/8") .Values.podNetworks)) }}
{{- mustMergeOverwrite $settings (deepCopy .Values.extraConfig) | toJson }}
{{- end }}

{{- define "causeway.exports" -}}
{{- /* The value is null if the last block was deleted from a file, and the key has stayed. */}}
{{- $blocks := .Values.exports | default list | deepCopy }}
{{- range $blocks }}
  {{- if and (has "connect" (.operations | default list)) (not (hasKey . "networks")) }}
    {{- $_ := set . "networks" (include "causeway.podNetworks" $ | fromJsonArray) }}
  {{- end }}
{{- end }}
{{- /* An empty list would close the datacenter, which the absence of the key does not. */}}
{{- ternary (dict) (dict "exports" $blocks) (empty $blocks) | toJson }}
{{- end }}

{{- /* The files of the servers' configuration, as the data of a Secret. */}}
{{- define "causeway.config" -}}
{{- if and .Values.recover.snapshot .Values.recover.survivor }}
  {{- fail "Set either recover.snapshot or recover.survivor, not both." }}
{{- end }}
{{- with .Values.recover.survivor }}
  {{- if not (regexMatch (printf "^%s-[0-%d]$" $.Release.Name (sub (int $.Values.replicas) 1)) .) }}
    {{- fail (printf "Set recover.survivor to the name of a server's pod, such as %s-0." $.Release.Name) }}
  {{- end }}
{{- end -}}
settings.json: {{ include "causeway.settings" . | b64enc }}
exports.json: {{ include "causeway.exports" . | b64enc }}
{{- /* The check compares this digest to learn whether an upgrade replaces the pods. */}}
pods: {{ include (print .Template.BasePath "/servers.yaml") . | sha256sum | b64enc }}
{{- with or .Values.recover.snapshot .Values.recover.survivor }}
recover: {{ b64enc . }}
{{- end }}
{{- end }}

{{- /* The arguments for the imports, which contain the pod's address. */}}
{{- define "causeway.listeners" -}}
{{- range .Values.imports }}
- {{ printf "-hcl=listeners { service = %q address = \"$(POD_IP):%d\" allow_from = %s }" .service (.listenerPort | default .port | int) (include "causeway.podNetworks" $) | quote }}
{{- end }}
{{- end }}

{{- define "causeway.backups" -}}
- name: backups
  persistentVolumeClaim: { claimName: {{ required "Set backup.claim to the name of the claim for the snapshots." .Values.backup.claim | quote }} }
{{- end }}

{{- /* The fields that all pods share. */}}
{{- define "causeway.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise each start would make the private keys readable for the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
  # For port 443 of the gateway, and for imports with low ports.
  sysctls: [{ name: net.ipv4.ip_unprivileged_port_start, value: "0" }]
{{- end }}

{{- /* The metadata of a job's pod, for a list of the chart's context and the job's name. The servers' Services must not select it. */}}
{{- define "causeway.jobPod" -}}
{{- $chart := first . -}}
labels: {{ mustMerge (dict "app.kubernetes.io/name" (last .)) (include "causeway.labels" $chart | fromYaml) | toJson }}
annotations: {{ toJson $chart.Values.podAnnotations }}
{{- end }}

{{- /* The fields that the containers share. The variables let `kubectl exec` run the command line. */}}
{{- define "causeway.container" -}}
{{- $dir := "/var/lib/causeway/server" -}}
{{- $cli := printf "%s/%s-cli-%s-0" $dir .Values.datacenter .Values.domain -}}
image: {{ required "Set image to the name of your image of Causeway." .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
terminationMessagePolicy: FallbackToLogsOnError
env:
  - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
  - { name: CONSUL_HTTP_ADDR, value: "https://127.0.0.1:8501" }
  - { name: CONSUL_TLS_SERVER_NAME, value: "server.{{ .Values.datacenter }}.{{ .Values.domain }}" }
  - { name: CONSUL_CACERT, value: "{{ $dir }}/{{ .Values.domain }}-agent-ca.pem" }
  - { name: CONSUL_CLIENT_CERT, value: "{{ $cli }}.pem" }
  - { name: CONSUL_CLIENT_KEY, value: "{{ $cli }}-key.pem" }
  - { name: CONSUL_HTTP_TOKEN_FILE, value: "{{ $dir }}/token" }
{{- end }}
