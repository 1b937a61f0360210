# Prometheus rules for replicas. The members and the standbys of a cluster must be in one `job`.
# If some replicas come and go on purpose, select the standbys by the label `replica`.
groups:
- name: replicas
  rules:
  - alert: CairnTwoWritableSides
    expr: count by (job) (etcd_server_is_leader == 1 unless on (job, instance) cairn_server_fenced == 1) > 1
    for: 1m
    annotations: { summary: "Two leaders accept writes. Stop the members of the old cluster." }
  - alert: CairnReplicaBehind
    expr: max by (job, replica) (cairn_replica_current) == 0
    for: 5m
    annotations: { summary: "Replica {{ $labels.replica }} lags behind the cluster, or is disconnected. `cairn status` shows the cause." }
  - alert: CairnReplicaGone
    expr: >-
      count by (job, replica) (max_over_time(cairn_replica_current[1d]))
      unless on (job, replica) cairn_replica_current
      unless on (job, replica) label_replace(cairn_server_member, "replica", "$1", "name", "(.*)")
    for: 5m
    annotations: { summary: "Replica {{ $labels.replica }} has stopped following the cluster. Start it. If you have removed it, the alert clears after a day." }
