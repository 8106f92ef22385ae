# Prometheus alerting rules for mesh. See docs/guides/metrics-and-logs.md.
#
# The leader decides what is a problem. The other rules cover the cases in which it cannot report one.
groups:
  - name: mesh
    rules:
      - alert: MeshProblem
        expr: max by (problem, subject, severity) (mesh_problem{severity!="advice"})
        for: 1m
        # The next leader needs up to 20 seconds to export the list again.
        keep_firing_for: 1m
        annotations:
          summary: "{{ $labels.subject }} has the problem {{ $labels.problem }}; run meshctl status"
      - alert: MeshProblemListMissing
        # With several clusters in one Prometheus, repeat this rule with a selector for each.
        expr: absent(time() - mesh_problems_checked_timestamp_seconds < 120)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No leader has checked the cluster for problems; run meshctl status on a manager"
      - alert: MeshNoLeader
        expr: mesh_raft_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The manager {{ $labels.instance }} has no leader"
      - alert: MeshScrapeFailed
        expr: up{job="mesh"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot read the metrics of {{ $labels.instance }}"
