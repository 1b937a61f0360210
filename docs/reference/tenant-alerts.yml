# Prometheus rules for tenants and kept history. The members of a cluster must be in one `job`.
groups:
- name: tenants
  rules:
  - alert: CairnTenantShortensHistory
    expr: max by (job, tenant) (cairn_tenant_shortens_history) == 1
    for: 5m
    annotations: { summary: "Tenant {{ $labels.tenant }} shortens everybody's history. Give it a --write-rate." }
  - alert: CairnTenantQuotasExceedDatabase
    expr: count by (job) (cairn_tenants_quota_bytes > (etcd_server_quota_backend_bytes > 0))
    for: 15m
    annotations: { summary: "The quotas of the tenants exceed --quota-backend-bytes." }
  - alert: CairnTenantShortOfSpace
    expr: max by (job, tenant) (max_over_time(cairn_tenant_short_of_space[10m])) == 1
    annotations: { summary: "Tenant {{ $labels.tenant }} is slowed, because the database is nearly full." }
  - alert: CairnTenantNearlyFull
    expr: max by (job, tenant) (cairn_tenant_quota_nearly_reached) == 1
    for: 15m
    annotations: { summary: "Tenant {{ $labels.tenant }} has used 80% of its quota." }
