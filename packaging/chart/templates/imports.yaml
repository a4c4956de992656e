{{- /* An import is a Service that selects the servers' pods, each of which has a listener for it. A selector works only within its
       namespace, so another namespace gets an alias. The label keeps the sync from exporting either. */}}
{{- $taken := list 8300 8301 8303 8444 8501 8600 }}
{{- if .Values.gateway.public }}
  {{- $taken = append $taken 443 }}
{{- end }}
{{- range .Values.imports }}
{{- $port := .listenerPort | default .port | int }}
{{- if has $port $taken }}
  {{- fail (printf "The port %d of the import %s is already in use on the servers' pods. Give the import another listenerPort." $port .name) }}
{{- end }}
{{- $taken = append $taken $port }}
{{- $isElsewhere := ne (.namespace | default $.Release.Namespace) $.Release.Namespace }}
{{- $name := ternary (printf "%s-%s" .name (toString .namespace)) .name $isElsewhere }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ quote $name }}
  labels:
    causeway/import: "true"
    {{- include "causeway.labels" $ | nindent 4 }}
spec:
  selector: {{- include "causeway.selector" $ | nindent 4 }}
  ports: [{ port: {{ int .port }}, targetPort: {{ include "causeway.importPort" . }} }]
{{- if $isElsewhere }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .name }}
  namespace: {{ quote .namespace }}
  labels:
    causeway/import: "true"
    {{- include "causeway.labels" $ | nindent 4 }}
spec:
  type: ExternalName
  externalName: {{ $name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end }}
{{- end }}
