# All Prometheus rules for Cairn, one for each problem in docs/monitoring.md. Load this file instead of the `*-alerts.yml`.
# The members and replicas of a cluster must be in a job of their own, whose name contains "cairn" or "etcd".
groups:
- name: cairn-availability
  rules:
  - alert: CairnClusterDown
    expr: count by (job) (count_over_time(up{job=~".*(cairn|etcd).*"}[6h])) unless on (job) up{job=~".*(cairn|etcd).*"} == 1
    for: 3m
    labels: { severity: critical }
    annotations: { summary: "No member responds.", description: "Start the members, or read in their server logs why they exit. If their disks are gone, follow 'All machines are lost' in docs/recover.md." }
  - alert: CairnNoLeader
    expr: cairn_problem{name="NoLeader"} == 1
    for: 1m
    labels: { severity: critical }
    annotations: { summary: "A member has no leader, so it cannot write.", description: "Start or reconnect more than half of the voting members. If their machines are gone, follow 'Most machines are lost' in docs/recover.md." }
  - alert: CairnMemberDown
    expr: up{job=~".*(cairn|etcd).*"} == 0
    for: 10m
    labels: { severity: error }
    annotations: { summary: "A member or replica does not respond.", description: "Start it, or see whether its address can be reached from here." }
  - alert: CairnMemberDisconnected
    expr: max by (job, subject) (cairn_problem{name="MemberDisconnected"}) == 1
    for: 10m
    labels: { severity: error }
    annotations: { summary: "A member is not connected to another one.", description: "Start it, or make it reachable at its peer URL." }
  - alert: CairnVoteWithheld
    expr: cairn_problem{name="VoteWithheld"} == 1
    for: 10m
    labels: { severity: error }
    annotations: { summary: "A member does not vote, for example because it has lost entries.", description: "Start all other members, or take the step that `cairn status` names." }
  - alert: CairnMachinesMissing
    expr: max by (job) (cairn_problem{name="MachinesMissing"}) == 1
    for: 30m
    labels: { severity: error }
    annotations: { summary: "The cluster tolerates no failure, although `--join` names more machines.", description: "Start the other machines, or take them out of `--join` (`cairn init --remove HOST`)." }
  - alert: CairnForceFlagSet
    expr: cairn_problem{name="ForceFlagSet"} == 1
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "A member of a cluster with several members runs with `--force-new-cluster`.", description: "Remove that setting, and restart the member." }
  - alert: CairnElectionsRepeat
    expr: max by (job) (cairn_problem{name="ElectionsRepeat"}) == 1
    labels: { severity: warning }
    annotations: { summary: "Within an hour, the leader has changed more than twice per member.", description: "Check the disks, the processors and the round trips." }
  - alert: CairnBadLink
    expr: cairn_problem{name="BadLink"} == 1
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "A link between two members loses packets or stalls.", description: "Check the network, its MTU, and the load of both machines." }
  - alert: CairnMemberBehind
    expr: max by (job) (etcd_server_proposals_committed_total offset 1m) - on (job) group_right etcd_server_proposals_committed_total > 5000
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "A member lacks more than 5,000 entries.", description: "Check its disk and its network." }
- name: cairn-storage
  rules:
  - alert: CairnQuotaReached
    expr: max by (job) (cairn_problem{name="QuotaReached"}) == 1
    for: 1m
    labels: { severity: critical }
    annotations: { summary: "The alarm `NOSPACE` stops writes.", description: "Compact, after deleting keys if necessary, or raise `--quota-backend-bytes`." }
  - alert: CairnDataDiffers
    expr: max by (job) (cairn_problem{name="DataDiffers"}) == 1
    for: 1m
    labels: { severity: critical }
    annotations: { summary: "The alarm `CORRUPT` stops writes.", description: "Start all members with `--auto-repair`, or replace the one that the alarm names." }
  - alert: CairnMemberListsDiffer
    expr: max by (job) (cairn_problem{name="MemberListsDiffer"}) == 1
    for: 1m
    labels: { severity: critical }
    annotations: { summary: "Members have different member lists after the same entries.", description: "Replace no member yet, and follow 'Members have different member lists' in docs/reference/corruption.md." }
  - alert: CairnDiskStalled
    expr: cairn_problem{name="DiskStalled"} == 1
    for: 1m
    labels: { severity: critical }
    annotations: { summary: "The WAL has waited for its disk for longer than an election timeout.", description: "Check the disk, or stop the member." }
  - alert: CairnDiskNearlyFull
    expr: cairn_problem{name="DiskNearlyFull"} == 1
    for: 1m
    labels: { severity: critical }
    annotations: { summary: "The disk of the database or the WAL has less than 128 MiB left.", description: "Free or add disk space: a member exits when its disk is full." }
  - alert: CairnDataDamaged
    expr: max by (job, subject) (cairn_problem{name="DataDamaged"}) == 1
    for: 5m
    labels: { severity: error }
    annotations: { summary: "A member has a damaged file, or its repair is blocked.", description: "Check its disk, and replace the member unless it repairs itself." }
  - alert: CairnQuotaNearlyReached
    expr: max by (job) (cairn_problem{name="QuotaNearlyReached"}) == 1
    for: 10m
    labels: { severity: error }
    annotations: { summary: "The database has used 80% of its quota.", description: "Compact, after deleting keys if necessary, or raise `--quota-backend-bytes`." }
  - alert: CairnDiskSlow
    expr: cairn_problem{name="DiskSlow"} == 1
    for: 10m
    labels: { severity: error }
    annotations: { summary: "The disk delays writes: too many of the recent WAL syncs were slow.", description: "Give the member a faster disk, or its WAL a disk of its own (`--wal-dir`)." }
  - alert: CairnNoVolume
    expr: cairn_problem{name="NoVolume"} == 1
    for: 5m
    labels: { severity: error }
    annotations: { summary: "The data would be deleted with the container.", description: "Move the data directory onto a volume." }
  - alert: CairnDataElsewhere
    expr: cairn_problem{name="DataElsewhere"} == 1
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "The member's files are not where its settings say.", description: "Stop the member, and move its files or correct its settings." }
  - alert: CairnDiskSpaceLow
    expr: cairn_problem{name="DiskSpaceLow"} == 1
    for: 30m
    labels: { severity: warning }
    annotations: { summary: "The disk has no room for a copy of the database and 1 GiB more.", description: "Free or add disk space." }
  - alert: CairnRepair
    expr: cairn_problem{name="Repair"} == 1
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "A member repairs itself, or has kept the damaged files of its last repair.", description: "Check its disk. After the repair, remove the folder that `cairn status` names." }
  - alert: CairnNotCompacted
    expr: max by (job) (cairn_problem{name="NotCompacted"}) == 1
    for: 1h
    labels: { severity: warning }
    annotations: { summary: "Nothing compacts, and old versions occupy over 64 MiB and four times as much as the current ones.", description: "Compact, or set `--auto-compaction-retention`." }
  - alert: CairnStillCompressed
    expr: cairn_problem{name="StillCompressed"} == 1
    for: 1h
    labels: { severity: warning }
    annotations: { summary: "Compression is off, but the database is still compressed.", description: "Run `cairn ctl defrag --command-timeout 1h`." }
- name: cairn-members
  rules:
  - alert: CairnCertificateExpires
    expr: cairn_problem{name="CertificateExpires"} == 1
    for: 1h
    labels: { severity: error }
    annotations: { summary: "A certificate in use expires within 30 days.", description: "Replace the files in time (`cairn init`, then `cairn apply`): members read new ones without a restart." }
  - alert: CairnCertificateReloadFails
    expr: cairn_problem{name="CertificateReloadFails"} == 1
    for: 5m
    labels: { severity: error }
    annotations: { summary: "A TLS file cannot be loaded, so the former one stays in use.", description: "Correct the file before the next restart." }
  - alert: CairnSecretDiffers
    expr: max by (job, subject) (cairn_problem{name="SecretDiffers"}) == 1
    for: 30m
    labels: { severity: error }
    annotations: { summary: "A member lacks the cluster secret of another.", description: "Give all members the same cluster secret (`cairn apply`)." }
  - alert: CairnPasswordIgnored
    expr: max by (job) (cairn_problem{name="PasswordIgnored"}) == 1
    for: 5m
    labels: { severity: error }
    annotations: { summary: "`ETCD_ROOT_PASSWORD` is set, but clients need no password.", description: "Run `cairn user add root` and `cairn auth enable`, or remove the variable." }
  - alert: CairnRevocationsDiffer
    expr: cairn_tls_revoked_certificates < on (job) group_left max by (job) (cairn_tls_revoked_certificates)
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "A process admits certificates that another one has revoked.", description: "Give all members and replicas the same revocation lists (`cairn apply`)." }
  - alert: CairnAuthenticationOff
    expr: max by (job) (cairn_problem{name="AuthenticationOff"}) == 1
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "Users exist, but every client has full access.", description: "Run `cairn auth enable`, or delete the users." }
  - alert: CairnTaskBlocked
    expr: cairn_problem{name="TaskBlocked"} == 1
    for: 15m
    labels: { severity: error }
    annotations: { summary: "Work such as a snapshot or a repair keeps failing, or waits for an operator.", description: "Take the step that `cairn status` names." }
  - alert: CairnTaskPanicked
    expr: cairn_problem{name="TaskPanicked"} == 1
    labels: { severity: error }
    annotations: { summary: "A background task has panicked in the last 15 minutes.", description: "Report this bug with the server log." }
  - alert: CairnAccessLogLosesLines
    expr: cairn_problem{name="AccessLogLosesLines"} == 1
    labels: { severity: error }
    annotations: { summary: "The access log has lost lines in the last 15 minutes.", description: "Check the free space and the speed of its disk." }
  - alert: CairnClocksDiffer
    expr: >-
      max by (job) (cairn_server_clock_seconds - timestamp(cairn_server_clock_seconds))
      - min by (job) (cairn_server_clock_seconds - timestamp(cairn_server_clock_seconds)) > 0.5
    for: 15m
    labels: { severity: error }
    annotations: { summary: "The clocks of two members differ by more than 500 ms.", description: "Let the machines keep time by NTP, or times in logs and backups mislead." }
  - alert: CairnMemoryShort
    expr: cairn_problem{name="MemoryShort"} == 1
    for: 10m
    labels: { severity: warning }
    annotations: { summary: "A member has nearly reached its memory limit, and admits less work.", description: "Find the heavy client with `cairn top`, or add memory." }
  - alert: CairnOverloaded
    expr: cairn_problem{name="Overloaded"} == 1
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "Requests were refused for lack of memory in the last ten minutes, or at least ten wait.", description: "Find the heavy client with `cairn top`, or add memory." }
  - alert: CairnJobSkipped
    expr: cairn_problem{name="JobSkipped"} == 1
    for: 1h
    labels: { severity: warning }
    annotations: { summary: "A background job is due, and is skipped.", description: "Add the memory or disk space that `cairn status` asks for." }
- name: cairn-backups
  rules:
  - alert: CairnBackupMissing
    expr: max by (job) (cairn_server_backups_configured) == 1 unless on (job) cairn_backup_newest_timestamp_seconds
    for: 10m
    labels: { severity: error }
    annotations: { summary: "A member has `--backup-url`, but no leader reports backups.", description: "Move the leadership, or run Cairn with that flag on every member." }
  - alert: CairnBackupFails
    expr: max by (job) (cairn_problem{name="BackupFails"}) == 1
    for: 15m
    labels: { severity: error }
    annotations: { summary: "The last attempt to write a backup has failed.", description: "Read the leader's server log. Check that it can write to `--backup-url`, and that there is space." }
  - alert: CairnBackupOld
    expr: max by (job) (cairn_problem{name="BackupOld"}) == 1
    for: 5m
    labels: { severity: error }
    annotations: { summary: "The next backup is ten minutes overdue.", description: "Run `cairn backup now`, and read its error." }
  - alert: CairnBackupDrillFails
    expr: max by (job) (cairn_problem{name="BackupDrillFails"}) == 1
    for: 5m
    labels: { severity: error }
    annotations: { summary: "The last drill, which is the leader's test restore, has failed.", description: "Read the leader's server log, and run `cairn backup verify URL`." }
  - alert: CairnBackupConflict
    expr: max by (job) (cairn_problem{name="BackupConflict"}) == 1
    for: 5m
    labels: { severity: error }
    annotations: { summary: "Another cluster writes backups to the same URL.", description: "Stop the copy, and retire its backups." }
  - alert: CairnOldClusterRuns
    expr: max by (job) (cairn_problem{name="OldClusterRuns"}) == 1
    for: 1m
    labels: { severity: error }
    annotations: { summary: "The cluster that this one was restored from is running too.", description: "Stop the old cluster, and follow 'The old machines return' in docs/recover.md." }
  - alert: CairnBackupUnverified
    expr: max by (job) (cairn_problem{name="BackupUnverified"}) == 1
    for: 1h
    labels: { severity: warning }
    annotations: { summary: "The next successful drill is two hours overdue.", description: "If the drill is skipped, add memory or disk space." }
  - alert: CairnBackupGap
    expr: max by (job) (cairn_problem{name="BackupGap"}) == 1
    labels: { severity: warning }
    annotations: { summary: "In the last hour, the backups have skipped a period; `cairn backup list` shows which.", description: "To bridge longer outages of `--backup-url`, raise `--backup-log-bytes`." }
  - alert: CairnBackupRetentionFails
    expr: max by (job) (cairn_problem{name="BackupRetentionFails"}) == 1
    for: 2h
    labels: { severity: warning }
    annotations: { summary: "Old backups cannot be deleted.", description: "Allow the members to delete at `--backup-url`." }
  - alert: CairnBackupNotRestored
    expr: max by (job) (cairn_problem{name="BackupNotRestored"}) == 1
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "The cluster began without the data of older backups.", description: "Restore or retire the timeline that `cairn status` names." }
  - alert: CairnRestoreWouldFail
    expr: max by (job) (cairn_problem{name="RestoreWouldFail"}) == 1
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "After a loss of all disks, the cluster would not restore itself.", description: "Take the step that `cairn status` names." }
- name: cairn-replicas
  rules:
  - alert: CairnTwoWritableSides
    expr: count by (job) (etcd_server_is_leader == 1 unless on (job, instance) cairn_server_fenced == 1) > 1
    for: 1m
    labels: { severity: critical }
    annotations: { summary: "Two leaders accept writes, as after a promotion.", description: "Stop the members of the old cluster at once." }
  - alert: CairnFenced
    expr: max by (job) (cairn_problem{name="Fenced"}) == 1
    for: 5m
    labels: { severity: critical }
    annotations: { summary: "The promotion of a replica stops writes.", description: "Finish the promotion at the replica, or run `cairn replica promote --revert`." }
  - alert: CairnReplicaBehind
    expr: max by (job, replica) (cairn_replica_current) == 0
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "A replica is not current.", description: "Resolve the reason that `cairn status` names at the replica." }
  - alert: CairnReplicaGone
    expr: >-
      count by (job, replica) (max_over_time(cairn_replica_current[1d]))
      unless on (job, replica) cairn_replica_current
      unless on (job, replica) label_replace(cairn_server_member, "replica", "$1", "name", "(.*)")
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "A replica has stopped following.", description: "Start it. If you have removed it, the alert ends after a day." }
  - alert: CairnStandbyUnreachable
    expr: cairn_problem{name="StandbyUnreachable"} == 1
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "The members would not notice the promotion of a replica.", description: "Set its `--listen-peer-urls` to an address that the members reach." }
  - alert: CairnStandbyUnusable
    expr: cairn_problem{name="StandbyUnusable"} == 1
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "A standby has a member's name or URL, or clients cannot reach it.", description: "Give it a name and URLs of its own (`cairn init --standby HOST`), and make it reachable there." }
- name: cairn-tenants
  rules:
  - alert: CairnTenantRulesDiffer
    expr: >-
      count by (job, tenant) (count_values by (job, tenant) ("quota", cairn_tenant_quota_bytes)) > 1
      or count by (job, tenant) (cairn_tenant_quota_bytes) < on (job) group_left count by (job) (etcd_server_has_leader)
    for: 15m
    labels: { severity: error }
    annotations: { summary: "A member lacks another member's rule for a tenant.", description: "Upgrade that member, and run `cairn tenant set NAME` with all of its flags." }
  - alert: CairnTenantNearlyFull
    expr: max by (job, subject) (cairn_problem{name="TenantNearlyFull"}) == 1
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "A tenant has used 80% of its quota.", description: "Delete some of its keys, or run `cairn tenant set NAME --quota SIZE`." }
  - alert: CairnTenantShortOfSpace
    expr: max by (job) (max_over_time(cairn_problem{name="TenantShortOfSpace"}[10m])) == 1
    labels: { severity: warning }
    annotations: { summary: "A tenant is slowed, because the database is nearly full.", description: "Stop its update loop, and compact." }
  - alert: CairnTenantShortensHistory
    expr: max by (job) (cairn_problem{name="TenantShortensHistory"}) == 1
    for: 5m
    labels: { severity: warning }
    annotations: { summary: "A tenant's writes displace the kept history of all.", description: "Run `cairn tenant set NAME --write-rate SIZE`." }
  - alert: CairnTenantQuotasExceedDatabase
    expr: max by (job) (cairn_problem{name="TenantQuotasExceedDatabase"}) == 1
    for: 15m
    labels: { severity: warning }
    annotations: { summary: "The tenants' quotas together exceed the database's.", description: "Lower them, or raise `--quota-backend-bytes`." }
  - alert: CairnHistoryNotKept
    expr: max by (job) (cairn_problem{name="HistoryNotKept"}) == 1
    for: 1h
    labels: { severity: warning }
    annotations: { summary: "`--keep-history` is not in effect.", description: "Resolve the reason that `cairn status` names." }
