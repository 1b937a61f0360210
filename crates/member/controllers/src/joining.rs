//! How machines that are all started with the same `--join` become one cluster, and stay one when disks are
//! lost.
//!
//! A machine whose data directory is empty probes the addresses of `--join` until it knows whether it
//! bootstraps the cluster together with the others or joins one ([`find_cluster`]). To join, it asks the
//! leader for admission ([`admit`]): the leader removes the member that the machine was before, if there is
//! one, and adds a learner. A learner that has caught up becomes a voter ([`promote_learners`]). If machines
//! may not join by themselves, a machine can only become a member that the operator has added for it
//! ([`admit_expected`]).
//!
//! A member with damaged data asks for its repair ([`request_repair`]), and the leader decides through the
//! log ([`grant_repair`]).
//!
//! | file | what |
//! |---|---|
//! | `bootstrap` | the rule that decides which machines bootstrap the cluster, and which join it |
//! | `search` | what a machine without data, or with damaged data, does until it has a place in a cluster |
//! | `empty_start` | when the backups of a cluster keep its initial members from bootstrapping it again |
//! | `leader` | what the leader does for machines that join, and for learners |
//! | `repair` | what the leader does for damaged members |
//! | `removed` | when the directory of a removed member may join again |

mod bootstrap;
mod empty_start;
mod leader;
pub mod removed;
mod repair;
mod search;

pub use bootstrap::{Applicant, ClusterInfo, Probe};
pub use empty_start::check_backups;
pub use leader::{
    CAUGHT_UP_PERCENT, HEALTHY, JoinRequest, JoinRequestError, Joins, admit, admit_expected, has_caught_up,
    promote_learners, removal,
};
pub use repair::{
    ALARM_AFTER, Condition, Grant, MIN_VOTERS, RepairError, RepairRequest, continue_repairs, grant_repair,
    too_few_voters, undamaged_voter,
};
pub(crate) use search::PROBE_INTERVAL;
pub use search::{ClusterToJoin, find_cluster, probe, request_repair};
