# Tests for `promtool test rules`: a healthy cluster, and one that triggers every alert.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: no alert fires for a healthy cluster
    interval: 15s
    input_series:
      - { series: 'phalanx_members{instance="a", state="down"}', values: "0x40" }
      - { series: 'phalanx_members{instance="a", state="alive"}', values: "3x40" }
      - { series: 'phalanx_cluster_unprotected_flows{instance="a"}', values: "40x40" }
      - { series: 'phalanx_flows{instance="a", state="established"}', values: "9000x40" }
      - { series: 'phalanx_lease_valid{instance="a"}', values: "1x40" }
      - { series: 'phalanx_bgp_drops_total{instance="a", peer="gateway"}', values: "0x20 1x20" }
      - { series: 'phalanx_echoes_lost_total{instance="a", member="2"}', values: "0x9 1x30" }
      - { series: 'phalanx_change_pending{instance="a"}', values: "0 1 1 0x37" }
      - { series: 'phalanx_service_fail_open{instance="a", service="web"}', values: "0x40" }
      - { series: 'phalanx_backend_healthy{instance="a", service="web", backend="10.0.2.21"}', values: "0x40" }
      - { series: 'phalanx_backend_healthy{instance="b", service="web", backend="10.0.2.21"}', values: "1x40" }
      - { series: 'phalanx_table_full_total{instance="a"}', values: "0x20 1x20" }
      - { series: 'phalanx_reloads_total{instance="a", result="refused"}', values: "0x40" }
      - { series: 'phalanx_reloads_total{instance="a", result="done"}', values: "0x20 1x20" }
      - { series: 'phalanx_kubernetes_api_up{instance="a"}', values: "1x32 0x7" }
      - { series: 'phalanx_kubernetes_problems{instance="a"}', values: "0x32 1x7" }
      - { series: 'phalanx_problems{instance="a", code="service_handshakes_fail", severity="critical"}', values: "0x40" }
      - { series: 'phalanx_problems{instance="a", code="backend_unhealthy", severity="warning"}', values: "1x40" }
      - { series: 'phalanx_backend_handshakes_total{instance="a", service="web", backend="10.0.2.21", outcome="completed"}', values: "0+1000x40" }
      - { series: 'phalanx_backend_handshakes_total{instance="a", service="web", backend="10.0.2.21", outcome="retried"}', values: "0+10x40" }
      - { series: 'phalanx_backend_handshakes_total{instance="a", service="web", backend="10.0.2.21", outcome="abandoned"}', values: "0+90000x40" }
      - { series: 'phalanx_backend_handshakes_total{instance="a", service="web", backend="10.0.2.22", outcome="retried"}', values: "0 1x39" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 9m, exp_samples: [] }
  - name: each alert fires on its condition
    interval: 15s
    input_series:
      - { series: 'phalanx_members{instance="a", state="down"}', values: "1x40" }
      - { series: 'phalanx_cluster_unprotected_flows{instance="a"}', values: "7x40" }
      - { series: 'phalanx_flows{instance="a", state="established"}', values: "90x40" }
      - { series: 'phalanx_lease_valid{instance="a"}', values: "0x40" }
      - { series: 'phalanx_bgp_drops_total{instance="a", peer="gateway"}', values: "0+1x40" }
      - { series: 'phalanx_echoes_lost_total{instance="a", member="2"}', values: "0+10x40" }
      - { series: 'phalanx_change_pending{instance="a"}', values: "1x40" }
      - { series: 'phalanx_service_fail_open{instance="a", service="web"}', values: "1x40" }
      - { series: 'phalanx_backend_healthy{instance="a", service="web", backend="10.0.2.21"}', values: "0x40" }
      - { series: 'phalanx_table_full_total{instance="a"}', values: "0+1x40" }
      - { series: 'phalanx_reloads_total{instance="a", result="refused"}', values: "0+1x40" }
      - { series: 'phalanx_kubernetes_api_up{instance="a"}', values: "0x40" }
      - { series: 'phalanx_kubernetes_problems{instance="a"}', values: "2x40" }
      - { series: 'phalanx_service_refusing{instance="a", service="db"}', values: "1x40" }
      - { series: 'phalanx_catalog_lagging_members{instance="a"}', values: "1x40" }
      - { series: 'phalanx_catalog_conflicts{instance="a"}', values: "1x40" }
      - { series: 'phalanx_state_directory_failing{instance="a"}', values: "1x40" }
      - { series: 'phalanx_state_directory_volatile{instance="a"}', values: "1x40" }
    promql_expr_test:
      - expr: 'count(count by (alertname) (ALERTS{alertstate="firing"}))'
        eval_time: 9m
        exp_samples: [{ labels: "{}", value: 17 }]
  - name: a problem raises one alert with its severity, and so do retried handshakes during a flood
    interval: 15s
    input_series:
      - { series: 'phalanx_problems{instance="a", code="service_handshakes_fail", severity="critical"}', values: "1x40" }
      - { series: 'phalanx_problems{instance="b", code="service_handshakes_fail", severity="critical"}', values: "1x40" }
      - { series: 'phalanx_backend_handshakes_total{instance="a", service="web", backend="10.0.2.21", outcome="completed"}', values: "0+100x40" }
      - { series: 'phalanx_backend_handshakes_total{instance="a", service="web", backend="10.0.2.21", outcome="retried"}', values: "0+10x40" }
      - { series: 'phalanx_backend_handshakes_total{instance="a", service="web", backend="10.0.2.21", outcome="abandoned"}', values: "0+90000x40" }
    promql_expr_test:
      - expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="PhalanxProblem", severity="critical"}', value: 1 }
          - { labels: '{alertname="PhalanxHandshakesRetried", severity="warning"}', value: 1 }
  - name: the certificate alert fires 14 days before the expiry, and ends with a reload
    interval: 1m
    input_series:
      # 14 days and 5 minutes, and then 90 days.
      - { series: 'phalanx_admin_certificate_expiry_timestamp_seconds{instance="a"}', values: "1209900x9 7776000x5" }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 4m, exp_samples: [] }
      - expr: 'count(ALERTS{alertname="PhalanxAdminCertificateExpiring", alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{ labels: "{}", value: 1 }]
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 12m, exp_samples: [] }
  - name: one crash fires one alert
    interval: 15s
    input_series:
      - { series: 'up{job="phalanx", instance="a"}', values: "1x40" }
      - { series: 'up{job="phalanx", instance="b"}', values: "1x4 0x36" }
      - { series: 'phalanx_build_info{job="phalanx", instance="a"}', values: "1x40" }
      - { series: 'phalanx_build_info{job="phalanx", instance="b"}', values: "1x4 stale" }
      - { series: 'phalanx_members{job="phalanx", instance="a", state="down"}', values: "0x4 1x36" }
      - { series: 'phalanx_problems{job="phalanx", instance="a", code="member_down", severity="warning"}', values: "0x4 1x36" }
      - { series: 'phalanx_echoes_lost_total{job="phalanx", instance="a", member="2"}', values: "0x4 20 40 60x34" }
    promql_expr_test:
      - expr: 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[10m]))'
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="PhalanxMemberLost"}', value: 1 }]
  - name: a problem with an alert of its own fires PhalanxProblem only without that alert
    interval: 15s
    input_series:
      - { series: 'phalanx_problems{instance="a", code="service_has_no_backend", severity="critical"}', values: "1x40" }
      - { series: 'phalanx_service_refusing{instance="a", service="db"}', values: "1x20 0x20" }
    promql_expr_test:
      - expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="PhalanxServiceRefusing"}', value: 1 }]
      - expr: 'group by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="PhalanxProblem"}', value: 1 }]
  - name: a job without a member that answers is down, whatever its name and even if its targets are gone
    interval: 15s
    input_series:
      - { series: 'phalanx_build_info{job="edge", instance="a"}', values: "1x4 stale" }
      - { series: 'up{job="phalanx", instance="b"}', values: "0x40" }
      - { series: 'up{job="node", instance="c"}', values: "0x40" }
    promql_expr_test:
      - expr: 'group by (job) (ALERTS{alertname="PhalanxClusterDown", alertstate="firing", severity="critical"})'
        eval_time: 3m
        exp_samples: [{ labels: '{job="edge"}', value: 1 }, { labels: '{job="phalanx"}', value: 1 }]
  - name: a lost site fires one alert, and hides no lost member of another site
    interval: 1m
    input_series:
      - { series: 'phalanx_problems{instance="a", code="site_unreachable", severity="warning"}', values: "1x10" }
      - { series: 'phalanx_members{instance="a", state="down"}', values: "2x4 3x5" }
      - { series: 'phalanx_site_members{instance="a", site="oslo", state="down"}', values: "2x10" }
      - { series: 'phalanx_site_members{instance="a", site="paris", state="down"}', values: "0x4 1x5" }
      - { series: 'phalanx_site_reachable{instance="a", site="oslo"}', values: "0x10" }
      - { series: 'phalanx_site_reachable{instance="a", site="paris"}', values: "1x10" }
    promql_expr_test:
      - expr: 'count by (alertname, site) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="PhalanxSiteUnreachable", site="oslo"}', value: 1 }]
      - expr: 'count(ALERTS{alertname="PhalanxMemberLost", alertstate="firing"})'
        eval_time: 9m
        exp_samples: [{ labels: "{}", value: 1 }]
  - name: a failed check that follows from a role fires no alert, and a dead replica and a dead site do
    interval: 1m
    input_series:
      - { series: 'phalanx_backend_healthy{instance="a", service="primary", backend="r"}', values: "0x20" }
      - { series: 'phalanx_backend_failure_expected{instance="a", service="primary", backend="r"}', values: "1x20" }
      - { series: 'phalanx_backend_healthy{instance="a", service="replicas", backend="r"}', values: "1x5 0x14" }
      - { series: 'phalanx_backend_failure_expected{instance="a", service="replicas", backend="r"}', values: "0x20" }
      - { series: 'phalanx_problems{job="p", code="site_unreachable", severity="warning"}', values: "1x20" }
      - { series: 'phalanx_problems{job="p", code="site_unreachable", severity="critical"}', values: "0x5 1x14" }
    promql_expr_test:
      - expr: 'ALERTS'
        eval_time: 4m
        exp_samples: []
      - expr: 'count by (alertname, service, severity) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="PhalanxBackendUnhealthy", service="replicas", severity="warning"}', value: 1 }
          - { labels: '{alertname="PhalanxSiteDown", severity="critical"}', value: 1 }
  - name: dropped lines of the connection log fire an alert, and suppressed ones do not
    interval: 1m
    input_series:
      - { series: 'phalanx_connection_log_dropped_total{instance="a"}', values: "0x3 7x20" }
      - { series: 'phalanx_connection_log_dropped_total{instance="b"}', values: "7x24" }
      - { series: 'phalanx_connection_log_suppressed_total{instance="b"}', values: "0+100x24" }
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="PhalanxConnectionLogDropping", instance="a"}', value: 1 }]
      - expr: 'count(ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples: []
