{{- $files := printf "%s-files" .Release.Name }}
{{- $hasToken := or .Values.join.token .Values.join.existingSecret }}
{{- if and .Values.create $hasToken }}
  {{- fail "Set either create or a join token, not both." }}
{{- end }}
{{- if and .Values.join.token .Values.join.existingSecret }}
  {{- fail "Set either join.token or join.existingSecret, not both." }}
{{- end -}}
# The pods fill this Secret with the datacenter's certificates and tokens. The chart creates it, so that they need no permission to
# create Secrets. Like the volumes, it outlives the release.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $files }}
  labels: {{- include "causeway.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
---
# The configuration is a Secret because it may hold tokens and the password of a proxy.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-config
  labels: {{- include "causeway.labels" . | nindent 4 }}
data:
  {{- include "causeway.config" . | nindent 2 }}
  {{- with .Values.gateway.proxy }}
  proxy: {{ b64enc . }}
  {{- end }}
{{- with .Values.join.token }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $.Release.Name }}-join
  labels: {{- include "causeway.labels" $ | nindent 4 }}
data:
  token: {{ b64enc . }}
{{- end }}
