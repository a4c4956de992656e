# The names by which the servers find each other, before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-servers
  labels: {{- include "causeway.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "causeway.selector" . | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "causeway.labels" . | nindent 4 }}
spec:
  {{- with .Values.dns.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  selector: {{- include "causeway.selector" . | nindent 4 }}
  ports:
    - { name: dns, protocol: UDP, port: 53, targetPort: 8600 }
    - { name: dns-tcp, protocol: TCP, port: 53, targetPort: 8600 }
    - { name: https, protocol: TCP, port: 8501 }
{{- $gateway := .Values.gateway }}
{{- if and $gateway.public (ne $gateway.serviceType "None") }}
{{- $name := printf "%s-gateways" .Release.Name }}
{{- $number := splitList ":" $gateway.public | last | int }}
{{- $ports := list }}
{{- $wanted := list }}
{{- range $gateway.protocols }}
  {{- $port := dict "name" (ternary "quic" "tls" (eq . "UDP")) "protocol" . "port" $number "targetPort" 443 }}
  {{- if eq $gateway.serviceType "NodePort" }}{{ $_ := set $port "nodePort" $number }}{{ end }}
  {{- $ports = append $ports $port }}
  {{- $wanted = append $wanted (printf "%s %d" . $number) }}
{{- end }}
{{- /* Helm 3 merges ports by their number alone, so that any change of the two would lose one. */}}
{{- with lookup "v1" "Service" .Release.Namespace $name }}
  {{- $present := list }}
  {{- range .spec.ports }}{{ $present = append $present (printf "%s %d" .protocol (int .port)) }}{{ end }}
  {{- if ne (sortAlpha $present | join ",") (sortAlpha $wanted | join ",") }}
    {{- fail (printf "Helm cannot change the ports of %s safely. Run this command, which keeps the Service's address, and upgrade again:\nkubectl --namespace %s patch service %s --type merge --patch '{\"spec\":{\"ports\":%s}}'" $name $.Release.Namespace $name (toJson $ports)) }}
  {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "causeway.labels" . | nindent 4 }}
  annotations: {{ toJson $gateway.serviceAnnotations }}
spec:
  type: {{ $gateway.serviceType }}
  selector: {{- include "causeway.selector" . | nindent 4 }}
  sessionAffinity: {{ $gateway.sessionAffinity }}
  {{- if eq $gateway.serviceType "LoadBalancer" }}
  externalTrafficPolicy: Local
  {{- end }}
  {{- with $gateway.loadBalancerClass }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  ports: {{ toJson $ports }}
{{- end }}
