# Alert rules for Causeway. Every scrape target needs the label "dc" with its own datacenter; see docs/monitoring.md.
# A counter appears with its first event, which increase() misses. The rules for counters therefore also fire for a new series.
groups:
  - name: causeway
    rules:
      - alert: CausewayProcessDown
        expr: 'up{job=~"causeway.*"} == 0'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'Prometheus cannot scrape {{ $labels.instance }}.'
      # A job whose certificates cannot be read has no targets, so none of them is down.
      - alert: CausewayNoTargets
        expr: 'absent(up{job=~"causeway.*"}) or (max by (job, dc) (max_over_time(up{job=~"causeway.*"}[1d])) unless max by (job, dc) (up))'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: 'Prometheus has no targets for {{ or $labels.job "Causeway" }}, so the other alerts are silent. Check that it can read its certificate files.'
      - alert: CausewayNoLeader
        expr: 'max by (dc) (consul_server_isLeader) == 0'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.dc }} has no leader and accepts no writes.'
      # Autopilot removes a dead server after 200 s. The finding "redundancy" then takes over.
      - alert: CausewayServerUnhealthy
        expr: 'consul_autopilot_healthy == 0'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: 'A server of {{ $labels.dc }} is unhealthy. Run `causeway operator autopilot state`.'
      - alert: CausewayDatacenterUnreachable
        expr: 'max by (dc, datacenter) (causeway_gateway_site_linked) == 0'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.dc }} cannot reach {{ $labels.datacenter }}. Run `causeway federation doctor {{ $labels.datacenter }}`.'
      - alert: CausewayCertificateExpires
        expr: 'causeway_certificate_seconds_left < 30 * 86400'
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'A certificate of {{ $labels.instance }} was not renewed, and expires within 30 days.'
      - alert: CausewayCAExpires
        expr: 'min by (dc) (causeway_authority_seconds_left) < 60 * 86400'
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'The CA expires within 60 days. Run `causeway federation rotate authority`.'
      - alert: CausewayFinding
        expr: 'max by (dc, name, severity, subject) (causeway_finding{severity=~"failure|warning|unknown"}) > 0'
        for: 1m
        labels:
          finding_severity: '{{ $labels.severity }}'
          severity: '{{ if eq $labels.severity "failure" }}critical{{ else }}warning{{ end }}'
        annotations:
          summary: '{{ $labels.dc }} has the finding "{{ $labels.name }}"{{ with $labels.subject }} on {{ . }}{{ end }}. `causeway health` says what it means, and what to do.'
      - alert: CausewayStaleAnswers
        expr: 'max by (dc, datacenter) (causeway_views_oldest_age_seconds) > 60'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Agents of {{ $labels.dc }} answer for {{ $labels.datacenter }} from outdated views.'
      # Drains, shares and datacenters without an instance of their own move names on purpose.
      - alert: CausewayFailedOver
        expr: 'max by (dc, service, datacenter) (causeway_failover_moved{local="down"}) > 0'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.service }} has failed over from {{ $labels.dc }} to {{ $labels.datacenter }}. `causeway resolve {{ $labels.service }}` shows why.'
      # The delay lets the few refusals of a deploy pass.
      # The window needs a scrape interval of one minute or less. One of five minutes would fire for a single deploy.
      - alert: CausewayConnectionsRefused
        expr: 'sum by (dc, side, datacenter, service) (increase(causeway_flows_refused_total{why!="withdrawn"}[2m]) > 0 or (causeway_flows_refused_total{why!="withdrawn"} > 0 unless causeway_flows_refused_total offset 2m))'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Connections between {{ $labels.dc }} and {{ $labels.datacenter }}{{ with $labels.service }} to {{ . }}{{ end }} keep failing. `causeway reach list` on a calling machine shows the error.'
      - alert: CausewayRaftSnapshotFails
        expr: 'increase(causeway_raft_snapshot_failures_total[15m]) > 0 or (causeway_raft_snapshot_failures_total > 0 unless causeway_raft_snapshot_failures_total offset 15m)'
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot write Raft snapshots. Check whether its disk is full.'
      - alert: CausewayConnectionsDropped
        expr: 'increase(causeway_connections_dropped_total[15m]) > 0 or (causeway_connections_dropped_total > 0 unless causeway_connections_dropped_total offset 15m)'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: 'The {{ $labels.listener }} listener of {{ $labels.instance }} drops connections at the limit {{ $labels.limit }}.'
      - alert: CausewayAuditLinesLost
        expr: 'increase(causeway_audit_lost_lines_total[15m]) > 0 or (causeway_audit_lost_lines_total > 0 unless causeway_audit_lost_lines_total offset 15m)'
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is losing lines of its audit log. Check whether the disk of audit.path is full.'
      - alert: CausewayBackupMissing
        expr: 'time() - max by (dc) (causeway_backup_last_success_timestamp_seconds) > 7200 or (max by (dc) (consul_server_isLeader) unless max by (dc) (causeway_backup_last_success_timestamp_seconds))'
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.dc }} has had no verified backup for two hours.'
