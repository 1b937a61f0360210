//! Executes decoded commands against the store, the leases and the tables, and decides which commands a
//! fence, an alarm or the quota stops.

use std::time::Duration;

use api::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, DeleteRangeRequest,
    LeaseCheckpointRequest, LeaseCheckpointResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, RangeRequest, TxnRequest,
};
use backend::{Table, TableOp};
use bytes::Bytes;
use lease::{LeaseId, Stored};
use mvcc::{Committed, CompactError};
use prost::Message;

use crate::check;
use crate::command::{Authentication, Command};
use crate::extensions::tenancy::TenancyChange;
use crate::machine::Machine;
use crate::quota::{LEASE_COST, is_counter_update, put_cost, txn_cost};
use crate::rejection::{ReadFailure, Rejection};
use crate::reply::Body;
use crate::txn::CommandTxn;

/// The result of a command: its response, and its committed changes of keys if it made any.
type CommandResult = Result<(Body, Option<Committed>), ReadFailure>;

impl Machine {
    pub(crate) fn run(&mut self, command: Command, now: Duration) -> CommandResult {
        match command {
            Command::Range(request) => self.range(&request),
            Command::Put(request) => self.put(&request),
            Command::DeleteRange(request) => self.delete_range(&request),
            Command::Txn(request) => self.txn(&request),
            Command::Compaction(request) => self.compact(&request),
            Command::LeaseGrant(request) => self.grant(&request, now),
            Command::LeaseRevoke(request) => self.revoke(&request),
            Command::LeaseCheckpoint(request) => Ok(self.checkpoint(&request)),
            Command::Alarm(request) => Ok(self.alarm(&request)),
            Command::ClusterVersionSet(request) => {
                let op = self.cluster.set_version(request.ver);
                Ok(self.cluster_changed(Some(op)))
            }
            Command::ClusterMemberAttrSet(request) => {
                let op = self.cluster.set_attributes(&request)?;
                Ok(self.cluster_changed(op))
            }
            Command::DowngradeInfoSet(request) => {
                let op = self.cluster.set_downgrade(&request);
                Ok(self.cluster_changed(Some(op)))
            }
            Command::SetIncarnation { incarnation, replaces } => {
                let lineage = &mut self.cluster.lineage;
                // The row is written only if the command had an effect.
                let op = lineage.set_incarnation(incarnation, replaces).then(|| lineage.row());
                Ok(self.cluster_changed(op))
            }
            Command::ChangeFence(command) => {
                let members: Vec<u64> = self.cluster.members.keys().copied().collect();
                let lineage = &mut self.cluster.lineage;
                let op = lineage.change_fence(&command, &members).then(|| lineage.row());
                Ok(self.cluster_changed(op))
            }
            Command::Tenancy(change) => self.change_tenancy(change),
            Command::Backups(change) => {
                self.cluster.backups.apply(change, &self.cluster.removed);
                Ok(self.cluster_changed(Some(self.cluster.backups.row())))
            }
            Command::DowngradeVersionTest => Ok((Body::Internal, None)),
            Command::Unsupported(name) => Err(Rejection::Unsupported(name).into()),
            Command::Authentication(command) => Ok((Body::Auth(self.authenticate(command, now)?), None)),
        }
    }

    /// Returns the rejection if a fence or an alarm forbids the command. CORRUPT forbids reads and writes,
    /// and NOSPACE forbids commands that need space.
    pub(crate) fn forbidden(&self, command: &Command) -> Option<Rejection> {
        if self.cluster.lineage.fence.is_some() && command.is_stopped_by_fence() {
            return Some(Rejection::Fenced);
        }
        // After a handover, logins are refused too. The promoted replica would not know the new token, and
        // etcd's client abandons a watch whose token is refused.
        let is_login = matches!(command, Command::Authentication(Authentication::Authenticate(_)));
        // `successor` is set by the handover.
        if is_login && self.cluster.lineage.successor().is_some() {
            return Some(Rejection::Fenced);
        }
        let touches_data = matches!(
            command,
            Command::Range(_)
                | Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::Compaction(_)
                | Command::Tenancy(TenancyChange::RaiseFloor(_))
                | Command::LeaseGrant(_)
                | Command::LeaseRevoke(_)
        );
        if touches_data && self.alarms.corrupt() {
            return Some(Rejection::Corrupt);
        }
        (self.alarms.no_space() && cost(command) > 0).then_some(Rejection::NoSpace)
    }

    pub(crate) fn is_over_quota(&self, command: &Command) -> bool {
        let cost = cost(command);
        if cost == 0 || self.options.quota.limit().is_none() {
            return false;
        }
        // kube-apiserver updates a counter before each compaction. That write is exempt, or a full store
        // would never be compacted.
        if matches!(command, Command::Txn(request) if is_counter_update(request)) {
            return false;
        }
        // While `--keep-history` defers compactions, the history that it retains may be what fills the quota,
        // and must not cause an alarm here. Instead, the crate `service` checks the quota before it proposes
        // a command: it removes that history first, and raises the alarm only if space is still short.
        !self.options.quota.admits(cost, self.backend.size_in_use())
            && !self.cluster.tenancy.defers_compaction()
    }

    fn range(&mut self, request: &RangeRequest) -> CommandResult {
        check::range(request)?;
        let mut command_txn = CommandTxn::new(self.writer.begin());
        let response = command_txn.standalone_range(request)?;
        command_txn.commit(&self.lessor, Body::Range(response))
    }

    fn put(&mut self, request: &PutRequest) -> CommandResult {
        let mut command_txn = CommandTxn::new(self.writer.begin());
        let response = command_txn.standalone_put(&self.lessor, request)?;
        command_txn.commit(&self.lessor, Body::Put(response))
    }

    fn delete_range(&mut self, request: &DeleteRangeRequest) -> CommandResult {
        let mut command_txn = CommandTxn::new(self.writer.begin());
        let response = command_txn.standalone_delete(&self.lessor, request)?;
        command_txn.commit(&self.lessor, Body::DeleteRange(response))
    }

    fn txn(&mut self, request: &TxnRequest) -> CommandResult {
        let compacted = self.store.compact_revision();
        let mut command_txn = CommandTxn::new(self.writer.begin());
        let response = command_txn.txn(&self.lessor, compacted, request)?;
        command_txn.commit(&self.lessor, Body::Txn(response))
    }

    /// Compacts at once for readers; the rows are removed in the background.
    fn compact(&mut self, request: &CompactionRequest) -> CommandResult {
        let op = self.writer.schedule_compaction(request.revision).map_err(|error| match error {
            CompactError::Compacted { .. } => Rejection::Compacted,
            CompactError::Future { .. } => Rejection::FutureRevision,
        })?;
        self.ops.push(op);
        Ok((Body::Compaction(CompactionResponse::default()), None))
    }

    fn change_tenancy(&mut self, change: TenancyChange) -> CommandResult {
        self.ops.extend(self.cluster.tenancy.apply(change, &self.store)?);
        self.shared_cluster.set(self.cluster.clone());
        Ok((Body::Internal, None))
    }

    fn grant(&mut self, request: &LeaseGrantRequest, now: Duration) -> CommandResult {
        let granted = self.lessor.lock().grant(LeaseId(request.id), request.ttl, now);
        let stored = granted.map_err(Rejection::from)?;
        self.ops.push(lease_row(stored));
        let response =
            LeaseGrantResponse { id: request.id, ttl: stored.ttl, ..LeaseGrantResponse::default() };
        Ok((Body::LeaseGrant(response), None))
    }

    /// Deletes the keys in byte order, in one revision, and then the lease, so that no keys are left once the
    /// lease is gone. The lessor is not locked while the keys are deleted.
    fn revoke(&mut self, request: &LeaseRevokeRequest) -> CommandResult {
        let id = LeaseId(request.id);
        let keys = self.lessor.lock().take_keys(id).map_err(Rejection::from)?.into_iter();
        let mut txn = self.writer.begin();
        // Planted: the outcome depends on this member's role.
        match planted::is("replay-differs") && self.lessor.lock().is_primary() {
            true => txn.delete_keys(keys.rev()),
            false => txn.delete_keys(keys),
        }
        let committed = txn.commit();
        self.lessor.lock().revoke(id).map_err(Rejection::from)?;
        self.ops.push(TableOp::delete(Table::Lease, lease_key(id)));
        Ok((Body::LeaseRevoke(LeaseRevokeResponse::default()), committed))
    }

    fn checkpoint(&mut self, request: &LeaseCheckpointRequest) -> (Body, Option<Committed>) {
        let mut lessor = self.lessor.lock();
        for checkpoint in &request.checkpoints {
            let stored = lessor.checkpoint(LeaseId(checkpoint.id), checkpoint.remaining_ttl);
            self.ops.extend(stored.map(lease_row));
        }
        (Body::LeaseCheckpoint(LeaseCheckpointResponse::default()), None)
    }

    fn alarm(&mut self, request: &AlarmRequest) -> (Body, Option<Committed>) {
        let (alarms, op) = self.alarms.apply(request);
        if let Some(op) = op {
            if op.value.is_none() && request.alarm == AlarmType::Corrupt as i32 {
                // Disarming CORRUPT restarts the running sum. Otherwise the old difference between the sums
                // would raise the alarm again.
                self.sums.restart_running_sum(self.applied().0);
            }
            self.ops.push(op);
            self.shared_alarms.set(self.alarms.clone());
        }
        (Body::Alarm(AlarmResponse { alarms, ..AlarmResponse::default() }), None)
    }

    /// Completes a command about the cluster. If it has changed a row, records that and publishes the new
    /// state.
    fn cluster_changed(&mut self, op: Option<TableOp>) -> (Body, Option<Committed>) {
        if let Some(op) = op {
            self.ops.push(op);
            self.shared_cluster.set(self.cluster.clone());
        }
        (Body::Internal, None)
    }
}

/// The size of a command for the quota, in bytes.
fn cost(command: &Command) -> u64 {
    match command {
        Command::Put(request) => put_cost(request),
        Command::Txn(request) => txn_cost(request),
        Command::LeaseGrant(_) => LEASE_COST,
        _ => 0,
    }
}

fn lease_key(id: LeaseId) -> Bytes {
    Bytes::copy_from_slice(&id.0.to_be_bytes())
}

pub(crate) fn lease_row(Stored { id, ttl, remaining_ttl }: Stored) -> TableOp {
    let record = api::leasepb::Lease { id: id.0, ttl, remaining_ttl };
    TableOp::put(Table::Lease, lease_key(id), record.encode_to_vec())
}
