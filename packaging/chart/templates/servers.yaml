{{- $datacenter := required "Set datacenter to the name of this datacenter." .Values.datacenter -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "causeway.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-servers
  # No server is ready before a quorum runs. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "causeway.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "causeway.labels" . | nindent 8 }}
      annotations:
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
        kubectl.kubernetes.io/default-container: server
        causeway/settings: {{ include "causeway.settings" . | sha256sum | quote }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      {{- include "causeway.pod" . | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.requireZones }}
          labelSelector:
            matchLabels: {{- include "causeway.selector" . | nindent 14 }}
      terminationGracePeriodSeconds: 45
      {{- if not .Values.shareNodes }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "causeway.selector" . | nindent 18 }}
      {{- end }}
      initContainers:
        - name: init
          {{- include "causeway.container" . | nindent 10 }}
            {{- if .Values.gateway.proxy }}
            - { name: PROXY, valueFrom: { secretKeyRef: { name: {{ .Release.Name }}-config, key: proxy } } }
            {{- end }}
          args:
            - kubernetes
            - init
            - -dir=/var/lib/causeway/server
            - -datacenter={{ $datacenter }}
            - -domain={{ .Values.domain }}
            - -pod=$(POD_NAME)
            - -secret={{ .Release.Name }}-files
            - {{ ternary "-create" "-join-token-file=/etc/causeway-join/token" .Values.create }}
            {{- if .Values.gateway.proxy }}
            - -proxy=$(PROXY)
            {{- end }}
            {{- with .Values.recover.snapshot }}
            - {{ printf "-snapshot=/backups/%s" . | quote }}
            {{- end }}
            {{- with .Values.recover.survivor }}
            - -survivor={{ . }}
            - -address=$(POD_IP)
            {{- end }}
          resources: {{ toJson .Values.sync.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/causeway }
            - { name: join, mountPath: /etc/causeway-join, readOnly: true }
            {{- if .Values.recover.snapshot }}
            - { name: backups, mountPath: /backups, readOnly: true }
            {{- end }}
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      containers:
        - name: server
          {{- include "causeway.container" . | nindent 10 }}
          args:
            - agent
            - -config-dir=/var/lib/causeway/server
            - -config-file=/etc/causeway/settings.json
            - -config-file=/etc/causeway/exports.json
            - -node=$(POD_NAME)
            - -advertise=$(POD_IP)
            {{- include "causeway.listeners" . | nindent 12 }}
          ports:
            - { name: https, containerPort: 8501 }
            {{- range .Values.imports }}
            - { name: {{ include "causeway.importPort" . }}, containerPort: {{ .listenerPort | default .port | int }} }
            {{- end }}
          # A restart does not help a server that waits for the others, so it may wait for a day.
          startupProbe:
            exec: { command: [/usr/bin/causeway, kubernetes, ready, -probe=startup] }
            periodSeconds: 2
            timeoutSeconds: 15
            failureThreshold: 43200
          # Several successes give the links and listeners time to start. The probe cannot require them, or the outage of another
          # datacenter would stop DNS here.
          readinessProbe:
            exec: { command: [/usr/bin/causeway, kubernetes, ready, -probe=readiness] }
            periodSeconds: 3
            timeoutSeconds: 25
            successThreshold: 3
            failureThreshold: 3
          livenessProbe:
            exec: { command: [/usr/bin/causeway, kubernetes, ready, -probe=liveness] }
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 3
          # The server keeps answering until the nodes have taken it out of the Services.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/causeway }
            - { name: config, mountPath: /etc/causeway, readOnly: true }
        # The sync shares the server's volume, where certificates are renewed and tokens rotated. Only the leader's sync writes.
        - name: sync
          {{- include "causeway.container" . | nindent 10 }}
          args:
            - kubernetes
            - sync
            - -node=k8s-sync
            - -while-leader=$(POD_IP)
            - -secret={{ .Release.Name }}-files
            - -dir=/var/lib/causeway/server
            {{- range .Values.sync.namespaces }}
            - -from-namespace={{ . }}
            {{- end }}
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          resources: {{ toJson .Values.sync.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/causeway, readOnly: true }
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      volumes:
        {{- if .Values.recover.snapshot }}{{ include "causeway.backups" . | nindent 8 }}{{ end }}
        - name: config
          secret: { secretName: {{ .Release.Name }}-config }
        - name: join
          secret: { secretName: {{ .Values.join.existingSecret | default (printf "%s-join" .Release.Name) }}, optional: true }
        # The token of the service account, which the server's container does not get.
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ quote .Values.storage.size }} } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "causeway.labels" . | nindent 4 }}
spec:
  # Unlike maxUnavailable, this also protects the remaining servers of a StatefulSet that was scaled down.
  minAvailable: {{ sub (int .Values.replicas) 1 }}
  selector:
    matchLabels: {{- include "causeway.selector" . | nindent 6 }}
