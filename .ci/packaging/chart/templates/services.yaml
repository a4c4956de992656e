# The names by which the servers find each other, before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-servers
  labels: {{- include "causeway.selector" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "causeway.selector" . | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "causeway.selector" . | nindent 4 }}
spec:
  {{- with .Values.dns.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {{- include "causeway.selector" . | nindent 4 }}
  ports:
    - { name: dns, protocol: UDP, port: 53, targetPort: 8600 }
    - { name: dns-tcp, protocol: TCP, port: 53, targetPort: 8600 }
    - { name: https, protocol: TCP, port: 8501 }
{{- with .Values.gateway.public }}
{{- $port := splitList ":" . | last | int }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-gateways
  labels: {{- include "causeway.selector" $ | nindent 4 }}
  annotations: {{ toJson $.Values.gateway.serviceAnnotations }}
spec:
  type: {{ $.Values.gateway.serviceType }}
  selector: {{- include "causeway.selector" $ | nindent 4 }}
  sessionAffinity: ClientIP
  {{- if eq $.Values.gateway.serviceType "LoadBalancer" }}
  externalTrafficPolicy: Local
  {{- end }}
  ports:
    {{- range $name, $protocol := dict "quic" "UDP" "tls" "TCP" }}
    - name: {{ $name }}
      protocol: {{ $protocol }}
      port: {{ $port }}
      targetPort: 443
      {{- if eq $.Values.gateway.serviceType "NodePort" }}
      nodePort: {{ $port }}
      {{- end }}
    {{- end }}
{{- end }}
