# Prometheus rules for backups. They also fire when a metric is absent. Members of one cluster must differ only in the labels
# `instance` and `pod`. If some clusters have no backups on purpose, add a selector to `etcd_server_is_leader`.
groups:
- name: backups
  rules:
  - alert: CairnBackupMissing
    expr: >-
      (count without (instance, pod) (etcd_server_is_leader) unless count without (instance, pod) (cairn_backup_newest_timestamp_seconds))
      or absent(cairn_backup_newest_timestamp_seconds)
    for: 10m
    annotations: { summary: "No member reports backups: there is no leader, the leader has no --backup-url, or the leader is not scraped." }
  - alert: CairnBackupOld
    expr: time() - max without (instance, pod) (cairn_backup_newest_timestamp_seconds) > 600
    for: 5m
    annotations: { summary: "No backup has been written for ten minutes. Run `cairn backup now`, and read its error." }
  - alert: CairnBackupFails
    expr: max without (instance, pod) (cairn_backup_failures) > 0
    for: 15m
    annotations: { summary: "Backups cannot be written. The leader's server log has the cause." }
  - alert: CairnBackupGap
    expr: max without (instance, pod) (cairn_backup_gaps_total > 0 unless cairn_backup_gaps_total == cairn_backup_gaps_total offset 1h)
    annotations: { summary: "Some points in time cannot be restored. `cairn backup list` shows which." }
  - alert: CairnBackupUnverified
    expr: >-
      count without (instance, pod) (cairn_backup_newest_timestamp_seconds)
      unless time() - max without (instance, pod) (cairn_backup_drill_timestamp_seconds) < 26 * 3600
    for: 1h
    annotations: { summary: "No restore drill has succeeded for more than a day. Read the leader's server log." }
  - alert: CairnBackupDrillFails
    expr: max without (instance, pod) (cairn_backup_drill_failures) > 0
    for: 5m
    annotations: { summary: "The last restore drill failed. The leader's server log has the cause." }
  - alert: CairnBackupConflict
    expr: max without (instance, pod) (cairn_backup_conflicts) > 0
    for: 5m
    annotations: { summary: "Another cluster writes backups to the same URL. Stop the cluster that is a copy, or give it another --backup-url." }
  - alert: CairnBackupRetentionFails
    expr: max without (instance, pod) (cairn_backup_retention_failing) > 0
    for: 2h
    annotations: { summary: "Old backups cannot be deleted, so the bucket grows. `cairn status` has the cause." }
