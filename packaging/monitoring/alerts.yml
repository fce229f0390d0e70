# Prometheus alerting rules for a Phalanx cluster; add this file to `rule_files`. docs/reference/metrics.md describes the metrics.
groups:
  - name: phalanx
    rules:
      - alert: PhalanxClusterDown
        # Every other rule needs a member that answers. The first part finds a job of any name, also if its targets have
        # vanished, and the second one that has been down for longer or was never up.
        expr: |
          (group by (job) (last_over_time(phalanx_build_info[1d])) unless group by (job) (phalanx_build_info))
          or max by (job) (up{job=~".*phalanx.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus reaches no member of {{ $labels.job }}"
          description: "Unless only the scrapes fail, no member serves the VIPs. Check the members' hosts and daemons."
      - alert: PhalanxProblem
        # The alert has the problem's severity. The excluded codes have alerts of their own below. An alert with the label
        # `code` covers only some problems with that code, and replaces this one while it is active.
        expr: |
          max by (job, code, severity) (phalanx_problems{code!~"backend_unhealthy|service_fails_open|member_down|site_unreachable|catalog_lags|catalog_conflict|state_not_stored|certificate_expiring|kubernetes_api_unreachable|kubernetes_service_not_served"}) > 0
          unless on (code) ALERTS{alertname=~"Phalanx.+", alertname!="PhalanxProblem"}
        for: 1m
        annotations:
          summary: "Phalanx reports {{ $labels.code }}"
          description: "`phalanx problems` names the cause and the remedy."
      - alert: PhalanxHandshakesRetried
        # It also covers one backend of many, whose clients are too few for a problem.
        expr: |
          sum by (service, backend) (increase(phalanx_backend_handshakes_total{outcome="retried"}[5m])) > 10
          and
          sum by (service, backend) (rate(phalanx_backend_handshakes_total{outcome="retried"}[5m]))
          > 0.05 * sum by (service, backend) (rate(phalanx_backend_handshakes_total{outcome!="abandoned"}[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 5 % of the clients of {{ $labels.service }} get no reply from backend {{ $labels.backend }}"
          description: "Check the backend's routes to the clients, its firewall and its load."
      - alert: PhalanxBgpFlapping
        # A peering that stays down raises PhalanxProblem.
        expr: increase(phalanx_bgp_drops_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "The BGP session of {{ $labels.instance }} with {{ $labels.peer }} keeps failing"
          description: "`phalanx events` has the reason for each failure. If it is BFD, check the link or raise bfd_interval."
      - alert: PhalanxSiteUnreachable
        expr: min by (job, site) (phalanx_site_reachable) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Members cannot reach site {{ $labels.site }}"
          description: "`phalanx members` shows which links are down, and `phalanx problems` what still works."
      - alert: PhalanxSiteDown
        expr: max by (job) (phalanx_problems{code="site_unreachable", severity="critical"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "All members of a site are down, so its clients fail"
          description: "The site's servers still answer. `phalanx problems` at another site names it."
      - alert: PhalanxMemberLost
        # It leaves the members of unreachable sites to the alert above.
        expr: |
          max(
            phalanx_members{state="down"}
            - sum without (site) (phalanx_site_members{state="down"} and ignoring (state) phalanx_site_reachable == 0)
            or phalanx_members{state="down"}
          ) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} members have failed or are unreachable"
          description: "`phalanx members` lists them. Their connections have failed over to the other members."
      - alert: PhalanxConnectionsUnprotected
        # Every new connection is briefly unreplicated, so a busy cluster always has some.
        expr: max(phalanx_cluster_unprotected_flows) > 0.01 * sum(phalanx_flows)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} connections have no backup"
          description: "They are not replicated, and would break if their owner failed. See /healthz on each member for the cause."
      - alert: PhalanxMemberWithoutLease
        expr: phalanx_lease_valid == 0
        for: 30s
        labels: { severity: critical, code: member_isolated }
        annotations:
          summary: "{{ $labels.instance }} has no lease and cannot own new connections"
          description: "See its log and /healthz for the cause."
      - alert: PhalanxPacketPathFails
        # The probes that a crash loses stay in the range for a minute.
        expr: sum by (member) (increase(phalanx_echoes_lost_total[1m])) > 10
        for: 2m
        labels: { severity: warning, code: handoffs_blocked }
        annotations:
          summary: "Member {{ $labels.member }} does not reply to hand-off probes"
          description: "Gossip may still work. Check the firewall rules, MTU and routes between the members' data addresses."
      - alert: PhalanxChangeStuck
        expr: max(phalanx_change_pending) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A membership change has been pending for 5 minutes"
          description: "`phalanx members` shows which members are not ready."
      - alert: PhalanxServiceDown
        expr: max by (service) (phalanx_service_fail_open) == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No backend of {{ $labels.service }} is healthy"
          description: "The service fails open and uses all backends. `phalanx services` shows why each health check fails."
      - alert: PhalanxServiceRefusing
        expr: max by (service) (phalanx_service_refusing) == 1
        for: 30s
        labels: { severity: critical, code: service_has_no_backend }
        annotations:
          summary: "{{ $labels.service }} refuses new connections"
          description: "No backend is usable. `phalanx services` shows which are unhealthy or drained."
      - alert: PhalanxCatalogLags
        expr: max by (job) (phalanx_catalog_lagging_members) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A member does not have the latest services in force and on disk"
          description: "Run `phalanx status`, which names the member and the cause."
      - alert: PhalanxCatalogConflict
        expr: max by (job) (phalanx_catalog_conflicts) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A service is not in force as it was applied"
          description: "Run `phalanx services` on each member, which lists the conflicts and their remedies."
      - alert: PhalanxStateNotStored
        expr: phalanx_state_directory_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write to its state directory"
          description: "Free space there, or correct the permissions."
      - alert: PhalanxStateVolatile
        expr: phalanx_state_directory_volatile == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The state directory of {{ $labels.instance }} is in memory"
          description: "A power failure would lose the applied services. Move member.state_dir to a disk."
      - alert: PhalanxBackendUnhealthy
        # A replica fails the check for the primary by design, and the primary that for the replicas.
        expr: |
          max by (service, backend) (phalanx_backend_healthy) == 0
          unless max by (service, backend) (phalanx_backend_failure_expected) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Backend {{ $labels.backend }} of {{ $labels.service }} is unhealthy on every member"
          description: "`phalanx services` shows why the health check fails."
      - alert: PhalanxTableFull
        # tc and XDP also count a flow that they could not record because another CPU held a lock.
        expr: increase(phalanx_table_full_total[5m]) > 2
        labels: { severity: critical, code: flow_table_full }
        annotations:
          summary: "The flow table of {{ $labels.instance }} is full"
          description: "New connections are not recorded, and may break when the backends change. Raise `max_flows`."
      - alert: PhalanxReloadRefused
        expr: increase(phalanx_reloads_total{result="refused"}[10m]) > 0
        labels: { severity: warning, code: reload_refused }
        annotations:
          summary: "{{ $labels.instance }} refused a reload and still uses its previous configuration"
          description: "See its log or run `phalanx check` for the error."
      - alert: PhalanxConnectionLogDropping
        expr: increase(phalanx_connection_log_dropped_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops lines of the connection log"
          description: "Its standard output is too slow or fails. Check the disk, or the program that reads the log."
      - alert: PhalanxAdminCertificateExpiring
        expr: phalanx_admin_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The admin API's certificate on {{ $labels.instance }} expires within 14 days, or has expired"
          description: "Clients refuse an expired certificate. Replace the files of `admin.tls_cert` and `admin.tls_key`, and run `phalanx reload`."
      - alert: PhalanxKubernetesApiUnreachable
        expr: phalanx_kubernetes_api_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} receives no changes from the Kubernetes API server"
          description: "The member forwards with the last known Services, and does not learn of new Services or pods. See its log for the cause."
      - alert: PhalanxKubernetesServiceNotServed
        expr: max(phalanx_kubernetes_problems) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Phalanx cannot fully serve some Kubernetes Services ({{ $value }} problems)"
          description: "`phalanx status` lists them, and each is an Event on its Service."
