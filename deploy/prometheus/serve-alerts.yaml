# Alerting rules for `obelysk serve`. Add this file to `rule_files`, and scrape the servers as the job `obelysk-serve`.
groups:
  - name: obelysk-serve
    rules:
      - alert: ObelyskServeDown
        expr: up{job="obelysk-serve"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Unless it shares its state, restart it with its folder, which has the proofs that it owes."
      - alert: ObelyskServeNotReady
        expr: obelysk_serve_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot answer, or cannot prove. Its route /ready says why."
      # Set this threshold to the delay that you promise.
      - alert: ObelyskServeProofsLate
        expr: obelysk_serve_oldest_unproved_seconds > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An answer of {{ $labels.instance }} has waited {{ $value | humanizeDuration }} for its proof. Add nodes, or set --max-proof-delay."
      - alert: ObelyskServeProofFailed
        expr: increase(obelysk_serve_proofs_total{outcome="failed"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has given up on a proof. Its log has the reason."
      - alert: ObelyskServeRefusing
        expr: sum by (instance, code) (rate(obelysk_serve_errors_total{status=~"429|5..", code!~"insufficient_quota|rate_limit_exceeded"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing requests with {{ $labels.code }}."
