//! Clusters of real processes under faults of processes, networks and disks.
//!
//! `CAIRN_TEST_SYSTEM=etcd` runs these tests on real etcd (see `tests::Cluster`), which shows that they
//! expect the right results.
#![allow(clippy::unwrap_used)]

mod access;
mod backup;
mod commands;
mod commands_secured;
mod compression;
mod dev;
mod downgrade;
mod etcdctl;
mod failover;
mod forgotten_flags;
mod grown;
mod isolation;
mod join;
mod keys;
mod later_etcd;
mod leases;
mod load;
mod locks;
mod logins;
mod members;
mod membership;
mod mixed;
mod moving;
mod namespaces;
mod partitions;
mod problems;
mod processes;
mod promotion;
mod reads;
mod regions;
mod released_backups;
mod repair;
mod replicas;
mod restore_if_empty;
mod runbooks;
mod scaling;
mod scheduled_backups;
mod secret;
mod slowness;
mod split;
mod starts;
mod survey;
mod takeover;
mod tenant_commands;
mod tenants;
mod terminal;
mod tls;
mod trial;
mod undo;
mod undo_backups;
mod undo_kubernetes;
mod undo_pasted;
mod upgrade;
mod waits;
mod watches;
mod whole_cluster;
