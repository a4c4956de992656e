{{- if .Values.backup.schedule }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- include "causeway.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 900
      template:
        metadata: {{- include "causeway.jobPod" (list . "causeway-backup") | nindent 10 }}
        spec:
          {{- include "causeway.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "causeway.container" . | nindent 14 }}
              args:
                - snapshot
                - save
                - -http-addr=https://{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:8501
                - -retain={{ int .Values.backup.retain }}
                - /backups
              resources: {{ toJson .Values.resources }}
              volumeMounts:
                - { name: files, mountPath: /var/lib/causeway/server, readOnly: true }
                - { name: backups, mountPath: /backups }
          volumes:
            - { name: files, secret: { secretName: {{ .Release.Name }}-files } }
            {{- include "causeway.backups" . | nindent 12 }}
{{- end }}
