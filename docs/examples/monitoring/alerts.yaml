# Prometheus alerting rules for mesh. See docs/guides/metrics-and-logs.md.
groups:
  - name: mesh-traffic
    rules:
      - alert: MeshRequestsFailing
        expr: |
          sum by (caller, target, port) (rate(mesh_edge_responses_total{class=~"5xx|none"}[5m]))
            / sum by (caller, target, port) (rate(mesh_edge_responses_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests from {{ $labels.caller }} to {{ $labels.target }} fail"
      - alert: MeshRequestsSlow
        expr: histogram_quantile(0.99, sum by (caller, target, port, le) (rate(mesh_edge_response_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 latency from {{ $labels.caller }} to {{ $labels.target }} is {{ $value | humanizeDuration }}"
      - alert: MeshConnectionsFailing
        # Outside clients are excluded, because scanners cause unanswered connections on every public port.
        expr: |
          sum by (caller, target, port) (rate(mesh_edge_connections_total{caller!="(outside)", result=~"refused|unanswered"}[5m]))
            / sum by (caller, target, port) (rate(mesh_edge_connections_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Connections from {{ $labels.caller }} to {{ $labels.target }}:{{ $labels.port }} fail"
      - alert: MeshConnectionsDenied
        expr: sum by (caller, target, port) (rate(mesh_edge_connections_total{caller!="(outside)", result="denied"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Network policy denies {{ $labels.caller }} access to {{ $labels.target }}:{{ $labels.port }}"
      - alert: MeshLimitReached
        expr: mesh_limit_reached > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.owner }} uses too much of the shared resource {{ $labels.resource }}; run meshctl doctor"
      - alert: MeshEdgesOmitted
        expr: mesh_edges_omitted > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has more edges than it exports, so other alerts can miss traffic"
  - name: mesh-cluster
    rules:
      - alert: MeshNodeDown
        expr: max(swarm_manager_nodes{state="down"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down"
      - alert: MeshNoLeader
        expr: mesh_raft_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The manager {{ $labels.instance }} has no leader"
      - alert: MeshTasksMissing
        expr: max by (service) (mesh_service_missing_tasks) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} lacks {{ $value }} tasks"
      - alert: MeshJobFailed
        expr: max by (service) (mesh_job_last_run_failed) > 0
        labels: {severity: warning}
        annotations:
          summary: "The last run of {{ $labels.service }} failed; see meshctl service inspect --pretty"
      - alert: MeshJobSkipped
        expr: max by (service) (increase(mesh_job_skipped_runs_total[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} skipped a run; see meshctl service inspect --pretty"
      - alert: MeshGatewayDown
        expr: mesh_gateway_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not serve the routes; run meshctl doctor"
      - alert: MeshGatewayDegraded
        expr: max(mesh_gateway_degraded) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A route is disabled or its certificate is unusable; run meshctl doctor"
      - alert: MeshRequestProxyFailing
        expr: mesh_request_proxy_up == 0 or increase(mesh_request_proxy_failures_total[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The request proxy of {{ $labels.instance }} is down or was replaced; run meshctl doctor"
      - alert: MeshVolumeBlocked
        expr: max by (volume, cause) (mesh_volume_blocked) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No task can start on volume {{ $labels.volume }} ({{ $labels.cause }}); run meshctl doctor"
      - alert: MeshCertificateProblem
        expr: max by (host, remedy) (mesh_certificate_problem) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} needs a new certificate: {{ $labels.remedy }}; see meshctl certificate ls"
      - alert: MeshCertificateExpiring
        expr: max by (host) (mesh_certificate_expiry_timestamp_seconds) - time() < 7 * 86400 and on (host) mesh_certificate_problem
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.host }} expires in {{ $value | humanizeDuration }}; see meshctl certificate ls"
      - alert: MeshBackupOld
        expr: time() - max(mesh_backup_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "No manager has a cluster backup from the last two days"
      - alert: MeshDiskFull
        expr: mesh_disk_free_bytes / mesh_disk_size_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk free"
