# Input for `promtool test rules`, with the delays that the rules really have.
rule_files: [../../../docs/monitoring/alerts.yml]
tests:
  - name: a second lost datacenter raises alerts of its own
    interval: 1m
    input_series:
      - { series: 'up{job="causeway-dc1", dc="dc1"}', values: 1x10 }
      - { series: 'causeway_gateway_site_linked{dc="dc1", datacenter="dc2"}', values: '0+0x10' }
      - { series: 'causeway_gateway_site_linked{dc="dc1", datacenter="dc3"}', values: 1x4 0+0x5 }
      - { series: 'causeway_findings{dc="dc1", name="link", severity="failure"}', values: 1x4 2x5 }
      - { series: 'causeway_finding{dc="dc1", name="link", severity="failure", subject="dc2"}', values: 1x10 }
      - { series: 'causeway_finding{dc="dc1", name="link", severity="failure", subject="dc3"}', values: 0+0x4 1x5 }
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="CausewayDatacenterUnreachable"}', value: 1 }
          - { labels: '{alertname="CausewayFinding"}', value: 1 }
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="CausewayDatacenterUnreachable"}', value: 2 }
          - { labels: '{alertname="CausewayFinding"}', value: 2 }
  - name: a client's certificate and a failure raise alerts, and a planned drain does not
    interval: 1m
    input_series:
      - { series: 'up{job="causeway-dc1", dc="dc1"}', values: 1x70 }
      - { series: 'causeway_certificate_seconds_left{dc="dc1", instance="client"}', values: 864000x70 }
      - { series: 'causeway_finding{dc="dc1", name="hold", severity="failure", subject="dc2"}', values: 1x70 }
      - { series: 'causeway_finding{dc="dc1", name="drain", severity="planned", subject="dc2"}', values: 1x70 }
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="CausewayCertificateExpires"}', value: 1 }
          - { labels: '{alertname="CausewayFinding"}', value: 1 }
  - name: a dead server raises an alert before and after autopilot removes it
    interval: 20s
    input_series:
      - { series: 'up{job="causeway-dc1", dc="dc1"}', values: 1x30 }
      - { series: 'consul_autopilot_healthy{dc="dc1"}', values: 1 0+0x9 1x19 }
      - { series: 'causeway_finding{dc="dc1", name="redundancy", severity="warning", subject="dc1"}', values: 0+0x10 1x19 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="CausewayServerUnhealthy"}', value: 1 }]
      - expr: *firing
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="CausewayFinding"}', value: 1 }]
  - name: a job that loses its targets raises an alert while another one works
    interval: 1m
    input_series:
      - { series: 'up{job="causeway-dc1", dc="dc1"}', values: 1x20 }
      - { series: 'up{job="causeway-dc2", dc="dc2"}', values: 1x5 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
      - expr: count by (job) (ALERTS{alertname="CausewayNoTargets", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{job="causeway-dc2"}', value: 1 }]
  - name: a failover and lasting refusals raise alerts, and a drain and a deploy do not
    interval: 20s
    input_series:
      - { series: 'up{job="causeway-dc1", dc="dc1"}', values: 1x40 }
      - { series: 'causeway_failover_moved{dc="dc1", source="verdict", local="down", datacenter="dc2", service="web"}', values: 1x40 }
      - { series: 'causeway_failover_moved{dc="dc1", source="lookups", local="down", datacenter="dc2", service="web"}', values: 1x40 }
      - { series: 'causeway_failover_moved{dc="dc1", source="lookups", local="healthy", datacenter="dc2", service="db"}', values: 1x40 }
      - { series: 'causeway_flows_refused_total{dc="dc1", side="caller", datacenter="dc2", service="web", why="no-instance"}', values: 1+1x40 }
      - { series: 'causeway_flows_refused_total{dc="dc1", side="caller", datacenter="dc2", service="db", why="no-instance"}', values: 1 2 3x38 }
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="CausewayFailedOver", service="web"}', value: 1 }
          - { labels: '{alertname="CausewayConnectionsRefused", service="web"}', value: 1 }
