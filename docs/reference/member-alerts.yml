# Prometheus rules for certificates, and for work that does not proceed. `cairn status` shows the cause and the next step.
groups:
- name: members
  rules:
  - alert: CairnCertificateReloadFails
    expr: cairn_tls_reload_failing == 1
    for: 5m
    annotations: { summary: "{{ $labels.instance }} cannot load a TLS file. Correct it before the next restart." }
  - alert: CairnCertificateExpires
    # Lower this for certificates that are renewed later.
    expr: cairn_tls_expiry_timestamp_seconds - time() < 14 * 86400
    annotations: { summary: "A certificate that {{ $labels.instance }} uses expires within 14 days." }
  - alert: CairnTaskBlocked
    expr: cairn_server_blocked_tasks > 0
    for: 15m
    annotations: { summary: "A background task of {{ $labels.instance }} is blocked. `cairn status` shows the cause and the next step." }
