# Prometheus rules for tenants and kept history. The members of a cluster must be in one `job`.
groups:
- name: tenants
  rules:
  - alert: CairnTenantShortensHistory
    expr: max by (job, tenant) (cairn_tenant_shortens_history) == 1
    for: 5m
    annotations: { summary: "The writes of tenant {{ $labels.tenant }} shorten the kept history of all tenants. Limit them with `cairn tenant set NAME --write-rate SIZE`." }
  - alert: CairnTenantQuotasExceedDatabase
    expr: count by (job) (cairn_tenants_quota_bytes > (etcd_server_quota_backend_bytes > 0))
    for: 15m
    annotations: { summary: "The tenants' quotas add up to more than --quota-backend-bytes. Lower the quotas, or raise that flag." }
  - alert: CairnTenantShortOfSpace
    expr: max by (job, tenant) (max_over_time(cairn_tenant_short_of_space[10m])) == 1
    annotations: { summary: "The writes of tenant {{ $labels.tenant }} are slowed, because the database is nearly full. Find the client with `cairn top`, and compact." }
  - alert: CairnTenantNearlyFull
    expr: max by (job, tenant) (cairn_tenant_quota_nearly_reached) == 1
    for: 15m
    annotations: { summary: "Tenant {{ $labels.tenant }} has used 80% of its quota. Delete some of its keys, or raise the quota with `cairn tenant set NAME --quota SIZE`." }
