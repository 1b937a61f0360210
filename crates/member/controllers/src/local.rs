//! What every controller needs of the member that it runs on.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::AlarmRequest;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::raft_request::Command;
use apply::{Cluster, Rejection};
use clock::Clock;
use engine::{Engine, Error, RaftStatus};
use futures_util::FutureExt as _;
use mvcc::Store;
use raft::Term;

use crate::membership::ChangeError;
use crate::waits::{self, QUORUM_BACKOFF, Work};
use crate::{ControllerSettings, Phases};

/// The member that a controller runs on: its clock, its applied state and its access to the log.
pub trait LocalMember: Clock {
    /// The engine, which runs Raft and applies the log.
    fn engine(&self) -> &Engine;

    /// The settings.
    fn settings(&self) -> &ControllerSettings;

    /// The phases that the member has reached.
    fn phases(&self) -> &Phases;

    /// The wall clock, in seconds since 1970.
    fn unix_time(&self) -> i64;

    /// Proposes a command on behalf of no authenticated user, and waits until it is applied here. With
    /// `only_in`, the command may enter the log only in that term; in any other term it is dropped, and the
    /// call times out.
    fn commit(
        &self,
        command: impl Command,
        only_in: Option<Term>,
    ) -> impl Future<Output = Result<(), ProposalError>>;

    /// Waits until all entries that were committed at the time of the call are applied here.
    fn linearize(&self) -> impl Future<Output = Result<(), Error>>;

    /// Updates the metrics.
    fn measure(&self, measurement: Measurement<'_>);

    /// Runs `work`, a controller that the member does not need in order to serve clients. The implementation
    /// in `server` catches a panic of the work, and returns the delay before the next attempt as the error.
    fn attempt(
        &self,
        _controller: &'static str,
        work: Pin<&mut (dyn Future<Output = ()> + '_)>,
    ) -> impl Future<Output = Result<(), Duration>> {
        work.map(Ok)
    }

    /// The member ID.
    fn id(&self) -> u64 {
        self.engine().id()
    }

    /// Raft's term, leader and indexes.
    fn raft(&self) -> &RaftStatus {
        self.engine().status()
    }

    /// The members and versions of the cluster, as applied.
    fn cluster(&self) -> Arc<Cluster> {
        self.engine().shared().cluster.get()
    }

    /// The keys and values.
    fn store(&self) -> &Store {
        &self.engine().shared().store
    }
}

/// The reason why a proposal had no effect, or may have had none.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposalError {
    /// The proposal was not applied here in time.
    #[error("{0}")]
    Failed(#[from] Error),
    /// The proposal was applied, and every member rejected it.
    #[error("{0}")]
    Rejected(Rejection),
}

/// An event that the metrics count or time.
#[derive(Clone, Copy, Debug)]
pub enum Measurement<'a> {
    /// A learner was promoted.
    LearnerPromoted,
    /// The promotion of a learner failed.
    PromotionFailed(&'a ChangeError),
    /// A step of a compaction took this time and removed this number of rows.
    CompactionStep(Duration, usize),
    /// A compaction is complete after this time.
    CompactionFinished(Duration),
    /// The history was hashed before a compaction.
    HistoryHashed,
    /// The member has cleared its alarm `NOSPACE`.
    NospaceCleared,
    /// The scrub has checked all data, and found no damage.
    ScrubFinished,
}

/// Runs a controller that the member does not need in order to serve clients, and starts it again after a
/// panic.
pub async fn optional<F: Future<Output = ()>>(
    member: &impl LocalMember,
    controller: &'static str,
    run: impl Fn() -> F,
) {
    while let Err(delay) = member.attempt(controller, pin!(run())).await {
        member.sleep(delay).await;
    }
}

/// Proposes a command repeatedly, until it is applied or the member stops. A rejected command counts as
/// applied. The command must do no harm if it is applied more than once. Failed attempts are reported under
/// the name `work`.
pub(crate) async fn commit_until_applied(
    member: &impl LocalMember,
    work: Work,
    command: impl Command + Clone,
) {
    let attempt = || async {
        match member.commit(command.clone(), None).await {
            Ok(()) | Err(ProposalError::Rejected(_) | ProposalError::Failed(Error::Stopped)) => Ok(()),
            Err(ProposalError::Failed(error)) => Err(error),
        }
    };
    waits::retry(member, work, QUORUM_BACKOFF, attempt).await;
}

/// Sleeps until the clock shows a multiple of `interval`, so that periodic tasks wake an idle member
/// together.
pub async fn sleep_until_aligned_tick(clock: &impl Clock, interval: Duration) {
    let interval = interval.as_nanos().max(1);
    let remaining = interval - clock.now().as_nanos() % interval;
    clock.sleep(Duration::from_nanos(u64::try_from(remaining).unwrap_or(u64::MAX))).await;
}

/// The members for which an alarm of this type is raised.
pub(crate) fn alarmed_members(member: &impl LocalMember, alarm: impl Into<i32>) -> Vec<u64> {
    member.engine().shared().alarms.get().get(alarm.into()).map(|alarm| alarm.member_id).collect()
}

/// Raises or clears an alarm for the member `member_id`.
pub(crate) async fn set_alarm(
    member: &impl LocalMember,
    alarm: impl Into<i32>,
    member_id: u64,
    action: AlarmAction,
) -> Result<(), ProposalError> {
    member.commit(AlarmRequest { member_id, action: action.into(), alarm: alarm.into() }, None).await
}
