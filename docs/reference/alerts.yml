# All Prometheus rules for Cairn, one for each problem in docs/monitoring.md.
# The members and replicas of a cluster must be in a job of their own, whose name contains "cairn" or "etcd".
# If you publish that page, put its URL before the # of each runbook_url.
groups:
- name: cairn-availability
  rules:
  - alert: CairnClusterDown
    expr: count by (job) (count_over_time(up{job=~".*(cairn|etcd).*"}[6h])) unless on (job) up{job=~".*(cairn|etcd).*"} == 1
    for: 3m
    labels: { severity: critical }
    annotations:
      summary: "No member responds."
      description: "Start the members, or read in their server logs why they exit. If their disks are gone, follow 'All machines are lost' in docs/recover.md."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-cluster-is-down"
  - alert: CairnNoLeader
    expr: cairn_problem{name="NoLeader"} == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "A member has no leader, so it cannot serve writes."
      description: "Start or reconnect more than half of the voting members. If their machines are gone, follow 'Most machines are lost' in docs/recover.md."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-cluster-is-down"
  - alert: CairnMemberDown
    expr: up{job=~".*(cairn|etcd).*"} == 0
    for: 10m
    labels: { severity: error }
    annotations:
      summary: "A member or replica does not respond."
      description: "Start it, or check that its address can be reached from here."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-member-is-missing"
  - alert: CairnMemberDisconnected
    expr: max by (job, subject) (cairn_problem{name="MemberDisconnected"}) == 1
    for: 10m
    labels: { severity: error }
    annotations:
      summary: "A member is down, or another member cannot reach it."
      description: "Start it, or make it reachable at its peer URL."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-member-is-missing"
  - alert: CairnVoteWithheld
    expr: cairn_problem{name="VoteWithheld"} == 1
    for: 10m
    labels: { severity: error }
    annotations:
      summary: "A member does not vote in elections, for example because it has lost Raft log entries."
      description: "Start all other members. `cairn status` shows the cause and any other step."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-member-is-missing"
  - alert: CairnMachinesMissing
    expr: max by (job) (cairn_problem{name="MachinesMissing"}) == 1
    for: 30m
    labels: { severity: error }
    annotations:
      summary: "The cluster has fewer members than `--join` lists, and would not survive the loss of one member."
      description: "Start the other machines, or remove them from `--join` (`cairn init --remove HOST`)."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-member-is-missing"
  - alert: CairnForceFlagSet
    expr: cairn_problem{name="ForceFlagSet"} == 1
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "A member still runs with `--force-new-cluster`, so a restart could remove the other members from the cluster."
      description: "Remove `--force-new-cluster` from the member's settings, and restart the member."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-cluster-is-unstable"
  - alert: CairnElectionsRepeat
    expr: max by (job) (cairn_problem{name="ElectionsRepeat"}) == 1
    labels: { severity: warning }
    annotations:
      summary: "The leader changes too often: within an hour, more than twice as many times as there are members."
      description: "Check the members' disk latency, CPU load and network latency."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-cluster-is-unstable"
  - alert: CairnBadLink
    expr: cairn_problem{name="BadLink"} == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "A link between two members loses packets or stalls."
      description: "Check the network, its MTU, and the load of both machines."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-cluster-is-unstable"
  - alert: CairnMemberBehind
    expr: max by (job) (etcd_server_proposals_committed_total offset 1m) - on (job) group_right etcd_server_proposals_committed_total > 5000
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "A member is more than 5,000 Raft log entries behind the others."
      description: "Check its disk and its network."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-cluster-is-unstable"
  - alert: CairnSettingsDiffer
    expr: min by (job) (cairn_server_client_settings_checksum) != max by (job) (cairn_server_client_settings_checksum)
    for: 30m
    labels: { severity: warning }
    annotations:
      summary: "The members differ in a setting that clients can notice. `cairn settings` shows it."
      description: "Give all members and replicas the same value, and restart those that change."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-cluster-is-unstable"
- name: cairn-storage
  rules:
  - alert: CairnQuotaReached
    expr: max by (job) (cairn_problem{name="QuotaReached"}) == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "The database has reached its quota, so the `NOSPACE` alarm blocks writes."
      description: "Compact, after deleting keys if necessary, or raise `--quota-backend-bytes`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-quota-is-full"
  - alert: CairnDataDiffers
    expr: max by (job) (cairn_problem{name="DataDiffers"}) == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "Members have different data."
      description: "Replace the member that `cairn status` names, or restart all members with `--auto-repair`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#data-are-damaged"
  - alert: CairnMemberListsDiffer
    expr: max by (job) (cairn_problem{name="MemberListsDiffer"}) == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "Members have different member lists, although they have applied the same Raft log entries."
      description: "Do not replace any member yet. Follow 'Members have different member lists' in docs/reference/corruption.md."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#data-are-damaged"
  - alert: CairnDiskStalled
    expr: cairn_problem{name="DiskStalled"} == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "A write to the WAL has waited for the disk for longer than an election timeout."
      description: "Check the disk, or stop the member."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-disk-is-full-or-slow"
  - alert: CairnDiskNearlyFull
    expr: cairn_problem{name="DiskNearlyFull"} == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "The disk of the database or the WAL has less than 128 MiB left."
      description: "Free or add disk space: a member exits when its disk is full."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-disk-is-full-or-slow"
  - alert: CairnDataDamaged
    expr: max by (job, subject) (cairn_problem{name="DataDamaged"}) == 1
    for: 5m
    labels: { severity: error }
    annotations:
      summary: "A member has a damaged file, or its repair is blocked."
      description: "Check the member's disk. Replace the member unless `--auto-repair` repairs it."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#data-are-damaged"
  - alert: CairnQuotaNearlyReached
    expr: max by (job) (cairn_problem{name="QuotaNearlyReached"}) == 1
    for: 10m
    labels: { severity: error }
    annotations:
      summary: "The database has used 80% of its quota."
      description: "Compact, after deleting keys if necessary, or raise `--quota-backend-bytes`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-quota-is-full"
  - alert: CairnDiskSlow
    expr: cairn_problem{name="DiskSlow"} == 1
    for: 10m
    labels: { severity: error }
    annotations:
      summary: "The disk delays writes: too many of the recent WAL syncs were slow."
      description: "Give the member a faster disk, or its WAL a disk of its own (`--wal-dir`)."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-disk-is-full-or-slow"
  - alert: CairnNoVolume
    expr: cairn_problem{name="NoVolume"} == 1
    for: 5m
    labels: { severity: error }
    annotations:
      summary: "The data directory is not on a volume, so it would be deleted with the container."
      description: "Move the data directory onto a persistent volume."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#data-are-in-the-wrong-place"
  - alert: CairnDataElsewhere
    expr: cairn_problem{name="DataElsewhere"} == 1
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "The member's files are not where its settings say."
      description: "Stop the member, and move its files or correct its settings."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#data-are-in-the-wrong-place"
  - alert: CairnDiskSpaceLow
    expr: cairn_problem{name="DiskSpaceLow"} == 1
    for: 30m
    labels: { severity: warning }
    annotations:
      summary: "The disk has less free space than a copy of the database plus 1 GiB, which a defragmentation and the WAL may need."
      description: "Free or add disk space."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-disk-is-full-or-slow"
  - alert: CairnRepair
    expr: cairn_problem{name="Repair"} == 1
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "A damaged member is being repaired automatically, or still has the damaged files from its last repair."
      description: "Check the member's disk. After the repair, delete the directory with the damaged files, which `cairn status` shows."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#data-are-damaged"
  - alert: CairnNotCompacted
    expr: max by (job) (cairn_problem{name="NotCompacted"}) == 1
    for: 1h
    labels: { severity: warning }
    annotations:
      summary: "Automatic compaction is off, and old versions occupy over 64 MiB and over four times as much as the current keys."
      description: "Compact, or set `--auto-compaction-retention`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-database-is-larger-than-necessary"
  - alert: CairnStillCompressed
    expr: cairn_problem{name="StillCompressed"} == 1
    for: 1h
    labels: { severity: warning }
    annotations:
      summary: "Compression is off, but the database is still compressed."
      description: "Run `cairn ctl defrag --command-timeout 1h`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-database-is-larger-than-necessary"
- name: cairn-members
  rules:
  - alert: CairnKeyUnsafe
    expr: cairn_problem{name="KeyUnsafe"} == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "A member signs with an RSA key that a timing attack can reveal."
      description: "Replace the key with an RSA key of 2048, 3072 or 4096 bits, or an ECDSA P-256 key."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#certificates"
  - alert: CairnCertificateExpires
    expr: cairn_problem{name="CertificateExpires"} == 1
    for: 1h
    labels: { severity: error }
    annotations:
      summary: "A certificate in use expires within 30 days."
      description: "Renew the certificates before they expire (`cairn init`, then `cairn apply`). Members reload the files without a restart."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#certificates"
  - alert: CairnCertificateReloadFails
    expr: cairn_problem{name="CertificateReloadFails"} == 1
    for: 5m
    labels: { severity: error }
    annotations:
      summary: "A changed TLS file cannot be loaded, so its previous contents stay in use."
      description: "Correct the file before the next restart."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#certificates"
  - alert: CairnSecretDiffers
    expr: max by (job, subject) (cairn_problem{name="SecretDiffers"}) == 1
    for: 30m
    labels: { severity: error }
    annotations:
      summary: "A member has no cluster secret, or a different one from another member."
      description: "Give all members the same cluster secret (`cairn apply`)."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#secrets-and-passwords"
  - alert: CairnPeerCredentialMissing
    expr: max by (job) (cairn_problem{name="PeerCredentialMissing"}) == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "Clients need a credential, but a member has none that its peers accept, so repairs, joins and replicas are refused."
      description: "Set the same `ETCD_CLUSTER_SECRET` on all members and replicas, and restart them one at a time."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#secrets-and-passwords"
  - alert: CairnPasswordIgnored
    expr: max by (job) (cairn_problem{name="PasswordIgnored"}) == 1
    for: 5m
    labels: { severity: error }
    annotations:
      summary: "`ETCD_ROOT_PASSWORD` is set, but authentication is off, so clients need no password."
      description: "Run `cairn user add root` and `cairn auth enable`, or remove the variable."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#secrets-and-passwords"
  - alert: CairnRevocationsDiffer
    expr: cairn_tls_revoked_certificates < on (job) group_left max by (job) (cairn_tls_revoked_certificates)
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "A member or replica accepts certificates that the revocation list of another member or replica rejects."
      description: "Give all members and replicas the same revocation lists (`cairn apply`)."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#certificates"
  - alert: CairnAuthenticationOff
    expr: max by (job) (cairn_problem{name="AuthenticationOff"}) == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "Users exist, but authentication is off, so every client has full access."
      description: "Run `cairn auth enable`, or delete the users."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#secrets-and-passwords"
  - alert: CairnTaskBlocked
    expr: cairn_problem{name="TaskBlocked"} == 1
    for: 15m
    labels: { severity: error }
    annotations:
      summary: "A background task, such as sending a snapshot or a repair, keeps failing or needs an operator."
      description: "Run `cairn status`, which shows the cause and the next step."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#background-tasks-and-clocks"
  - alert: CairnTaskPanicked
    expr: cairn_problem{name="TaskPanicked"} == 1
    labels: { severity: error }
    annotations:
      summary: "A background task has panicked in the last 15 minutes."
      description: "Report this bug with the server log."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#background-tasks-and-clocks"
  - alert: CairnAccessLogLosesLines
    expr: cairn_problem{name="AccessLogLosesLines"} == 1
    labels: { severity: error }
    annotations:
      summary: "The access log has lost lines in the last 15 minutes."
      description: "Check the free space and the speed of the disk that holds the access log."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#background-tasks-and-clocks"
  - alert: CairnClocksDiffer
    expr: >-
      max by (job) (cairn_server_clock_seconds - timestamp(cairn_server_clock_seconds))
      - min by (job) (cairn_server_clock_seconds - timestamp(cairn_server_clock_seconds)) > 0.5
    for: 15m
    labels: { severity: error }
    annotations:
      summary: "The clocks of two members differ by more than 500 ms."
      description: "Synchronize the machines' clocks with NTP. Otherwise the times in logs and backups are misleading."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#background-tasks-and-clocks"
  - alert: CairnMemoryShort
    expr: cairn_problem{name="MemoryShort"} == 1
    for: 10m
    labels: { severity: warning }
    annotations:
      summary: "A member has nearly reached its memory limit, and admits fewer requests."
      description: "Find the heavy client with `cairn top`, or add memory."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-member-is-overloaded"
  - alert: CairnOverloaded
    expr: cairn_problem{name="Overloaded"} == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "Requests were refused for lack of memory in the last ten minutes, or at least ten requests are queued."
      description: "Find the heavy client with `cairn top`, or add memory."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-member-is-overloaded"
  - alert: CairnJobSkipped
    expr: cairn_problem{name="JobSkipped"} == 1
    for: 1h
    labels: { severity: warning }
    annotations:
      summary: "A background job, such as a defragmentation or a restore drill, is due, but is being skipped."
      description: "Run `cairn status`, which shows the cause. Usually the job needs more memory or disk space."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#background-tasks-and-clocks"
- name: cairn-backups
  rules:
  - alert: CairnBackupNotRestored
    expr: max by (job) (cairn_problem{name="BackupNotRestored"}) == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "The cluster started without the data of its own backups."
      description: "Restore the older backups that `cairn status` shows. If you meant to start empty, run `cairn backup retire` with the ID of their timeline."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-backups-belong-to-another-cluster"
  - alert: CairnBackupMissing
    expr: max by (job) (cairn_server_backups_configured) == 1 unless on (job) cairn_backup_newest_timestamp_seconds
    for: 10m
    labels: { severity: error }
    annotations:
      summary: "A member has `--backup-url`, but no leader reports backups."
      description: "Run Cairn with `--backup-url` on every member, or move the leadership to a member that has the flag."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#backups-are-not-written"
  - alert: CairnBackupFails
    expr: max by (job) (cairn_problem{name="BackupFails"}) == 1
    for: 15m
    labels: { severity: error }
    annotations:
      summary: "The last attempt to write a backup has failed."
      description: "Run `cairn backup now`. Unless its error names a remedy, check that the leader can write to `--backup-url`, and that there is space."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#backups-are-not-written"
  - alert: CairnBackupOld
    expr: max by (job) (cairn_problem{name="BackupOld"}) == 1
    for: 5m
    labels: { severity: error }
    annotations:
      summary: "The next backup is ten minutes overdue."
      description: "Run `cairn backup now`, and read its error."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#backups-are-not-written"
  - alert: CairnBackupDrillFails
    expr: max by (job) (cairn_problem{name="BackupDrillFails"}) == 1
    for: 5m
    labels: { severity: error }
    annotations:
      summary: "The last restore drill, in which the leader test-restores its backups, has failed."
      description: "Read the leader's server log, and run `cairn backup verify URL`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-restore-may-fail"
  - alert: CairnBackupConflict
    expr: max by (job) (cairn_problem{name="BackupConflict"}) == 1
    for: 5m
    labels: { severity: error }
    annotations:
      summary: "Another cluster writes backups to the same URL."
      description: "Stop the cluster that is a copy, or give it another `--backup-url`. Then run `cairn backup retire` with the ID of its timeline."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-backups-belong-to-another-cluster"
  - alert: CairnOldClusterRuns
    expr: max by (job) (cairn_problem{name="OldClusterRuns"}) == 1
    for: 1m
    labels: { severity: error }
    annotations:
      summary: "The cluster that this one was restored from is running too."
      description: "Stop the old cluster, and follow 'The old machines return' in docs/recover.md."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-backups-belong-to-another-cluster"
  - alert: CairnBackupUnverified
    expr: max by (job) (cairn_problem{name="BackupUnverified"}) == 1
    for: 1h
    labels: { severity: warning }
    annotations:
      summary: "A successful restore drill, in which the leader test-restores its backups, is two hours overdue."
      description: "Read the leader's server log. If the restore drill was skipped, add memory or disk space."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-restore-may-fail"
  - alert: CairnBackupGap
    expr: max by (job) (cairn_problem{name="BackupGap"}) == 1
    labels: { severity: warning }
    annotations:
      summary: "In the last hour, the backups have missed a period, which cannot be restored; `cairn backup list` shows it."
      description: "The leader's server log has the cause. If it was a long outage of the backup location, raise `--backup-log-bytes`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#backups-are-not-written"
  - alert: CairnBackupRetentionFails
    expr: max by (job) (cairn_problem{name="BackupRetentionFails"}) == 1
    for: 2h
    labels: { severity: warning }
    annotations:
      summary: "Old backups cannot be deleted."
      description: "Give the members permission to delete files at `--backup-url`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#backups-are-not-written"
  - alert: CairnOlderBackups
    expr: max by (job) (cairn_problem{name="OlderBackups"}) == 1
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "The backup location has older backups with data, which this cluster does not continue."
      description: "Restore the older backups that `cairn status` shows, or set them aside as it says."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#the-backups-belong-to-another-cluster"
  - alert: CairnRestoreWouldFail
    expr: max by (job) (cairn_problem{name="RestoreWouldFail"}) == 1
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "If all disks were lost, the cluster would not restore itself automatically from its backups."
      description: "Run `cairn status`, which shows the cause and the next step."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-restore-may-fail"
- name: cairn-replicas
  rules:
  - alert: CairnTwoWritableSides
    expr: count by (job) (etcd_server_is_leader == 1 unless on (job, instance) cairn_server_fenced == 1) > 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "Two leaders accept writes, for example because a replica was promoted while the old cluster still runs."
      description: "Stop the members of the old cluster at once."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-promotion-is-unfinished"
  - alert: CairnFenced
    expr: max by (job) (cairn_problem{name="Fenced"}) == 1
    for: 5m
    labels: { severity: critical }
    annotations:
      summary: "The cluster refuses writes, because a replica is being promoted to replace it."
      description: "Finish the promotion with `cairn replica promote --planned` at the replica, or cancel it with `cairn replica promote --revert`. After a failover, point the clients at the new cluster."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-promotion-is-unfinished"
  - alert: CairnReplicaBehind
    expr: max by (job, replica) (cairn_replica_current) == 0
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "A replica lags behind the cluster, or is disconnected from it."
      description: "Run `cairn status` with the replica's endpoint, which shows the cause."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-replica-is-not-ready"
  - alert: CairnReplicaGone
    expr: >-
      count by (job, replica) (max_over_time(cairn_replica_current[1d]))
      unless on (job, replica) cairn_replica_current
      unless on (job, replica) label_replace(cairn_server_member, "replica", "$1", "name", "(.*)")
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "A replica has stopped following the cluster."
      description: "Start the replica. If you have removed it, the alert clears after a day."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-replica-is-not-ready"
  - alert: CairnStandbyUnreachable
    expr: cairn_problem{name="StandbyUnreachable"} == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "The members cannot reach a replica's peer URL, so they would not notice if it were promoted."
      description: "Set the replica's `--listen-peer-urls` to an address that the members can reach."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-replica-is-not-ready"
  - alert: CairnStandbyUnusable
    expr: cairn_problem{name="StandbyUnusable"} == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "A standby has a member's name or URL, or clients cannot reach it."
      description: "Give the standby a name and URLs of its own (`cairn init --standby HOST`), and make it reachable at those URLs."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#a-replica-is-not-ready"
- name: cairn-tenants
  rules:
  - alert: CairnTenantRulesDiffer
    expr: >-
      count by (job, tenant) (count_values by (job, tenant) ("quota", cairn_tenant_quota_bytes)) > 1
      or count by (job, tenant) (cairn_tenant_quota_bytes) < on (job) group_left count by (job) (etcd_server_has_leader)
    for: 15m
    labels: { severity: error }
    annotations:
      summary: "Members have different settings for a tenant."
      description: "Switch any member that runs etcd to Cairn. Then run `cairn tenant set NAME` again with all of the tenant's flags."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#settings-do-not-take-effect"
  - alert: CairnTenantsOverlap
    expr: max by (job) (cairn_problem{name="TenantsOverlap"}) == 1
    for: 15m
    labels: { severity: error }
    annotations:
      summary: "A tenant's user gets the keys of another tenant, whose prefix begins with its own."
      description: "End the shorter prefix with the slash or the colon that its keys use, as in `cairn tenant set NAME --prefix PREFIX/`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#settings-do-not-take-effect"
  - alert: CairnTenantNearlyFull
    expr: max by (job, subject) (cairn_problem{name="TenantNearlyFull"}) == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "A tenant has used 80% of its quota."
      description: "Delete some of the tenant's keys, or raise its quota with `cairn tenant set NAME --quota SIZE`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#tenants-are-short-of-space"
  - alert: CairnTenantShortOfSpace
    expr: max by (job) (max_over_time(cairn_problem{name="TenantShortOfSpace"}[10m])) == 1
    labels: { severity: warning }
    annotations:
      summary: "A tenant's writes are slowed, because the database is nearly full."
      description: "Find the client that keeps rewriting keys with `cairn top`, stop that client, and compact."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#tenants-are-short-of-space"
  - alert: CairnTenantShortensHistory
    expr: max by (job) (cairn_problem{name="TenantShortensHistory"}) == 1
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "A tenant writes so much that the kept history of all tenants is shortened."
      description: "Limit the tenant's writes with `cairn tenant set NAME --write-rate SIZE`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#tenants-are-short-of-space"
  - alert: CairnTenantQuotasExceedDatabase
    expr: max by (job) (cairn_problem{name="TenantQuotasExceedDatabase"}) == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "The tenants' quotas add up to more than the database's quota."
      description: "Lower the tenants' quotas, or raise `--quota-backend-bytes`."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#tenants-are-short-of-space"
  - alert: CairnHistoryNotKept
    expr: max by (job) (cairn_problem{name="HistoryNotKept"}) == 1
    for: 1h
    labels: { severity: warning }
    annotations:
      summary: "`--keep-history` is not in effect."
      description: "Run `cairn status`, which shows the cause."
      runbook_url: "file:///usr/share/doc/cairn/docs/monitoring.md#settings-do-not-take-effect"
