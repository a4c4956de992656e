{{- /* A rollback must not repeat a recovery. */ -}}
{{- $events := print "pre-install,pre-upgrade" (ternary "" ",pre-rollback" (empty (or .Values.recover.snapshot .Values.recover.survivor))) -}}
# This job runs before Helm changes anything. It validates the new configuration with the new image. If the pods would be replaced,
# it also asks the running servers whether they can spare one.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-check
  labels: {{- include "causeway.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data: {{- include "causeway.config" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-check
  labels: {{- include "causeway.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 280
  template:
    metadata: {{- include "causeway.jobPod" (list . "causeway-check") | nindent 6 }}
    spec:
      {{- include "causeway.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: check
          {{- include "causeway.container" . | nindent 10 }}
          args:
            - kubernetes
            - check
            - -http-addr=https://{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:8501
            - -datacenter={{ .Values.datacenter }}
            - -domain={{ .Values.domain }}
            - -dir=/var/lib/causeway/server
            - -current=/current
            - -next=/etc/causeway
            - -new={{ or .Values.create .Values.join.token .Values.join.existingSecret | empty | not }}
            - -repair={{ .Values.repair }}
            {{- with .Values.recover.snapshot }}
            - {{ printf "-snapshot=/backups/%s" . | quote }}
            {{- end }}
            {{- include "causeway.listeners" . | nindent 12 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: files, mountPath: /var/lib/causeway/server, readOnly: true }
            - { name: current, mountPath: /current, readOnly: true }
            - { name: next, mountPath: /etc/causeway, readOnly: true }
            - { name: work, mountPath: /tmp }
            {{- if .Values.recover.snapshot }}
            - { name: backups, mountPath: /backups, readOnly: true }
            {{- end }}
      volumes:
        - { name: files, secret: { secretName: {{ .Release.Name }}-files, optional: true } }
        - { name: current, secret: { secretName: {{ .Release.Name }}-config, optional: true } }
        - { name: next, secret: { secretName: {{ .Release.Name }}-check } }
        - { name: work, emptyDir: {} }
        {{- if .Values.recover.snapshot }}{{ include "causeway.backups" . | nindent 8 }}{{ end }}
