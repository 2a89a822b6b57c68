# Alerting rules. Add this file to `rule_files`, and scrape the coordinators of one cluster as the job `obelysk`.
groups:
  - name: obelysk
    rules:
      - alert: ObelyskNoLeader
        expr: absent(obelysk_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No coordinator leads. Nothing is proved, and no machine is released. See docs/guides/recovery.md.
      - alert: ObelyskCoordinatorDown
        expr: up{job="obelysk"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Restart or replace it before another fails."
      - alert: ObelyskNoNodes
        expr: max(obelysk_desired_nodes) > 0 and sum(obelysk_nodes{state="here"}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Work waits, but no node is connected. Read the autoscaler's log.
      - alert: ObelyskStoreFailing
        expr: max_over_time(obelysk_blob_store_failing[10m]) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} could not store a blob. Check the coordinators' disks, or the bucket."
      - alert: ObelyskJobsFailed
        expr: sum(increase(obelysk_jobs_ended_total{outcome="failed"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A job failed or was cancelled. `obelysk job list` has the reason.
      - alert: ObelyskNodeQuarantined
        expr: sum(increase(obelysk_quarantines_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: A node sent a wrong result. See `obelysk node list` and `obelysk coordinator evidence`.
      - alert: ObelyskProofUnverified
        expr: sum(increase(obelysk_submissions_total{event="unverified"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: The contract did not verify a proof. `obelysk job show` has the reason.
      # A node's certificate is renewed while at least twelve hours are left.
      - alert: ObelyskCertificateExpiring
        expr: obelysk_certificate_expiry_seconds{holder="node"} - time() < 6 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A node does not renew its certificate. Read its log, and check the clocks.
