//! Migrates the members one at a time, from etcd to Cairn or back. A member is either *switched* (restarted
//! with the other server on the same data), or *replaced* by a new member. What has to be done on a member's
//! machine is printed for the operator.

use std::collections::BTreeMap;
use std::time::Duration;

use api::etcdserverpb::{
    Member as Listed, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MoveLeaderRequest,
};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tty::shell::quoted;

use super::members::{Kind, Member, Members};
use super::verification::{self, ComparisonResult};
use crate::base::failure::{ERROR, Failure};
use crate::base::output::line;

/// The interval of queries while waiting.
const INTERVAL: Duration = Duration::from_secs(1);

/// While one member is being switched, another member counts as down after this many failed queries in a row.
/// This is also the number of retries of a query for the member list.
const MAX_FAILURES: u32 = 10;

/// The number of attempts to transfer leadership. A transfer fails if the new leader is behind.
const TRANSFER_ATTEMPTS: usize = 10;

/// A migration. `members.to` is the server program, Cairn or etcd, that all members are to run. A member has
/// *moved* once it runs that program.
pub(super) struct Steps {
    pub(super) members: Members,
    /// The peer URLs of new members, by the names of the members that they replace.
    pub(super) replaced: BTreeMap<String, String>,
    /// How long to wait for the operator and for a member to catch up.
    pub(super) wait: Duration,
}

/// The error that stops the migration, with a hint on how to resume it.
fn stopped(message: impl std::fmt::Display) -> Failure {
    Failure::new(
        ERROR,
        format!("{message}\nThe migration has stopped. Run the same command again to resume it."),
    )
}

impl Steps {
    /// Completes the step at which an earlier run was stopped: the switch of a member that is down, or the
    /// join of a learner.
    pub(super) async fn finish_last(&mut self) -> Result<(), Failure> {
        let all = self.query_all().await?;
        let failures: Vec<&Member> = all.iter().filter(|member| member.info.is_err()).collect();
        let learners: Vec<&Member> = all.iter().filter(|member| member.listed.is_learner).collect();
        match (&failures[..], &learners[..]) {
            ([member], []) => self.switch_server(member, &all).await?,
            // Only a learner that `--replace` names is joined. Any other learner was not added by this
            // command, and is left to the migration's checks of the cluster, which report it.
            ([] | [_], [new])
                if self.is_new(new) && new.kind().is_none_or(|kind| kind == self.members.to) =>
            {
                let name = if new.listed.name.is_empty() { self.name_for("new") } else { new.name() };
                self.join(&new.listed.peer_ur_ls, &name, &all).await?;
            }
            _ => return Ok(()),
        }
        self.wait_until_equal().await
    }

    /// Whether all members have moved.
    pub(super) async fn is_done(&mut self) -> Result<bool, Failure> {
        Ok(!self.query_all().await?.iter().any(|member| member.is_to_move(self.members.to)))
    }

    /// Migrates all members that do not run `members.to` yet.
    pub(super) async fn run(mut self) -> Result<(), Failure> {
        loop {
            let all = self.query_all().await?;
            let rest: Vec<&Member> = all.iter().filter(|member| member.is_to_move(self.members.to)).collect();
            // The leader is last, so that leadership is transferred once, to a member that has moved.
            let Some(next) = rest.iter().min_by_key(|member| member.leads()) else { break };
            line(&format!("\n{} of {} members to go; next is {}", rest.len(), all.len(), next.described()))?;
            match self.replaced.get(&next.listed.name).cloned() {
                Some(url) => self.replace(next, &url, &all).await?,
                None => {
                    self.transfer_leadership(next, &all).await?;
                    self.switch_server(next, &all).await?;
                }
            }
            self.wait_until_equal().await?;
        }
        let back = match self.members.to {
            Kind::Cairn => {
                "To roll back, run the same command with --back. After `cairn migrate finish`, a rollback \
                 requires etcd 3.7."
            }
            Kind::Etcd => "To migrate to Cairn, run the same command without --back.",
        };
        line(&format!("\nEvery member runs {}. {back}", self.members.to))
    }

    /// Whether `--replace` names this member as a new one.
    fn is_new(&self, member: &Member) -> bool {
        self.replaced.values().any(|url| member.listed.peer_ur_ls.contains(url))
    }

    /// Transfers leadership, if this member is the leader.
    async fn transfer_leadership(&self, leaving: &Member, all: &[Member]) -> Result<(), Failure> {
        if !leaving.leads() {
            return Ok(());
        }
        let successors = all.iter().filter(|member| {
            member.listed.id != leaving.listed.id && !member.listed.is_learner && member.info.is_ok()
        });
        // Members that are already migrated are preferred, since any other would have to transfer leadership
        // again.
        let Some(successor) = successors.max_by_key(|member| member.kind() == Some(self.members.to)) else {
            return Ok(());
        };
        let mut last_error = String::new();
        for _ in 0..TRANSFER_ATTEMPTS {
            let request = MoveLeaderRequest { target_id: successor.listed.id };
            if let Err(error) = self.members.send_to(&leaving.listed, request).await {
                last_error = format!(": {error}");
            }
            let leader = self.members.query(&leaving.listed).await.map(|info| info.status.leader);
            if leader.is_ok_and(|leader| leader != 0 && leader != leaving.listed.id) {
                return line(&format!(
                    "  leadership was transferred from {} to {}",
                    leaving.name(),
                    successor.name()
                ));
            }
            sleep(INTERVAL).await;
        }
        Err(stopped(format!(
            "cannot transfer leadership: {} is still the leader{last_error}",
            leaving.name()
        )))
    }

    /// Prints how to switch a member's server, and waits until the operator has done so. The wait also ends
    /// if the operator switches another member instead.
    async fn switch_server(&self, member: &Member, all: &[Member]) -> Result<(), Failure> {
        let name = member.name();
        line(&format!("  On the machine of {name} ({})", member.listed.peer_ur_ls.join(", ")))?;
        line(match self.members.to {
            Kind::Cairn => {
                "    stop etcd, and start Cairn with the same flags, environment or config file on the same data \
                 directory"
            }
            Kind::Etcd => {
                "    stop Cairn, run `cairn migrate export --in-place --data-dir DIRECTORY`, and start etcd there \
                 with its previous settings"
            }
        })?;
        line(&format!("  Waiting until {name} runs {} ...", self.members.to))?;
        let others: Vec<&Member> = all.iter().filter(|other| other.listed.id != member.listed.id).collect();
        let mut failures = vec![0; others.len()];
        let until = Instant::now() + self.wait;
        loop {
            let own = self.members.query(&member.listed).await;
            if own.as_ref().is_ok_and(|info| info.kind == self.members.to) {
                return Ok(());
            }
            if own.is_err()
                && let Some(other) = self.members.foreign_member_at(&member.listed).await
            {
                return Err(stopped(format!(
                    "the address of {name} is served by member {other:x}, which does not belong to this \
                     cluster. Check that {name} was started on its own data directory"
                )));
            }
            let info = join_all(others.iter().map(|other| self.members.query(&other.listed))).await;
            let mut moved = others.iter().zip(&info).filter(|(other, info)| {
                other.is_to_move(self.members.to)
                    && info.as_ref().is_ok_and(|info| info.kind == self.members.to)
            });
            if let Some((other, _)) = moved.next() {
                return line(&format!(
                    "  {} was switched instead, and now runs {}",
                    other.name(),
                    self.members.to
                ));
            }
            for (count, info) in failures.iter_mut().zip(info) {
                *count = if info.is_ok() { 0 } else { *count + 1 };
            }
            // Any one member may be down, because the operator may be switching a member other than `member`.
            // If two are down, the migration stops.
            let down_count =
                failures.iter().filter(|count| **count >= MAX_FAILURES).count() + usize::from(own.is_err());
            if let Some(at) =
                failures.iter().position(|count| *count >= MAX_FAILURES).filter(|_| down_count > 1)
            {
                return Err(stopped(format!(
                    "{} stopped responding while {name} is being switched. Get both running again before you continue",
                    others[at].name()
                )));
            }
            if Instant::now() > until {
                return Err(stopped(format!(
                    "{name} is still not running {} after {:?}",
                    self.members.to, self.wait
                )));
            }
            sleep(INTERVAL).await;
        }
    }

    /// Adds a new member, waits until it has caught up, and removes the old one.
    async fn replace(&mut self, old: &Member, url: &str, all: &[Member]) -> Result<(), Failure> {
        let name = self.name_for(&old.name());
        // An earlier run may have added the new member.
        if !all.iter().any(|member| member.listed.peer_ur_ls.iter().any(|at| at == url)) {
            self.join(&[url.to_owned()], &name, all).await?;
        }
        // The old member must not be removed before the new one is known to have its data.
        self.wait_until_equal().await?;
        self.transfer_leadership(old, all).await?;
        // The request may go to the old member itself, which can exit before it responds.
        if let Err(failure) = self.members.change(MemberRemoveRequest { id: old.listed.id }).await
            && self.query_all().await?.iter().any(|member| member.listed.id == old.listed.id)
        {
            return Err(failure);
        }
        line(&format!("  {} was removed and will exit; clients now need the address of {name}", old.name()))
    }

    /// The name for the member that replaces `old`, such as `m1-cairn`.
    fn name_for(&self, old: &str) -> String {
        format!("{old}-{}", self.members.to.to_string().to_lowercase())
    }

    /// Adds a learner, prints how to start it, and promotes it once it has caught up.
    async fn join(&mut self, urls: &[String], name: &str, all: &[Member]) -> Result<(), Failure> {
        let mut list: Vec<Listed> = all.iter().map(|member| member.listed.clone()).collect();
        let new = match list.iter().find(|member| member.peer_ur_ls == urls) {
            Some(new) => new.clone(),
            None => {
                let request = MemberAddRequest { peer_ur_ls: urls.to_vec(), is_learner: true };
                let added = self.members.change(request).await?;
                list = added.members;
                added.member.unwrap_or_default()
            }
        };
        if new.name.is_empty() {
            let initial_cluster = list.iter().flat_map(|member| {
                let called = if member.id == new.id { name } else { &member.name };
                member.peer_ur_ls.iter().map(move |url| format!("{called}={url}"))
            });
            let initial_cluster = initial_cluster.collect::<Vec<_>>().join(",");
            line(&format!(
                "  On the new machine, start {} on an empty data directory, with the usual flags and:",
                self.members.to
            ))?;
            line(&format!("    --name={} --initial-cluster-state=existing", quoted(name)))?;
            line(&format!("    --initial-advertise-peer-urls={}", quoted(&urls.join(","))))?;
            line(&format!("    --initial-cluster={}", quoted(&initial_cluster)))?;
        }
        line(&format!("  Waiting until {name} has all data ..."))?;
        self.promote(new.id, name).await
    }

    /// Promotes a learner once it has caught up.
    async fn promote(&mut self, id: u64, name: &str) -> Result<(), Failure> {
        let until = Instant::now() + self.wait;
        let mut refusal = String::new();
        loop {
            let all = self.query_all().await?;
            let Some(new) = all.iter().find(|member| member.listed.id == id) else {
                return Err(stopped(format!("{name} is no longer a member")));
            };
            if let Ok(info) = &new.info {
                if info.kind != self.members.to {
                    return Err(stopped(format!("{name} runs {} instead of {}", info.kind, self.members.to)));
                }
                if !new.listed.is_learner {
                    return Ok(());
                }
                // An etcd follower drops the client's identity when it forwards this request, so the request
                // is sent to the leader directly.
                if let Some(leader) = all.iter().find(|member| member.leads())
                    && let Err(error) =
                        self.members.send_to(&leader.listed, MemberPromoteRequest { id }).await
                {
                    refusal = format!(": {error}");
                }
            }
            if Instant::now() > until {
                return Err(stopped(format!("{name} is still a learner after {:?}{refusal}", self.wait)));
            }
            sleep(INTERVAL).await;
        }
    }

    /// Waits until all members have a leader and have applied what was committed, and then compares their
    /// data.
    async fn wait_until_equal(&mut self) -> Result<(), Failure> {
        let until = Instant::now() + self.wait;
        let goal = self.committed().await;
        loop {
            let all = self.query_all().await?;
            let behind = all.iter().find(|member| match &member.info {
                Ok(info) => info.status.leader == 0 || info.status.raft_applied_index < goal,
                Err(_) => true,
            });
            let Some(behind) = behind else {
                return self.report(verification::compare(&self.members, &all).await, &all);
            };
            // The member lists are compared while waiting, because a member with a wrong list may never catch
            // up, and a member that exists only in such a list never responds.
            if self.members.to == Kind::Cairn
                && let Some(lists) = self.members.compare_lists(&all).await
            {
                return self.report(ComparisonResult::Different(lists.to_string()), &all);
            }
            if Instant::now() > until {
                return Err(stopped(format!("{} has not caught up after {:?}", behind.name(), self.wait)));
            }
            sleep(INTERVAL).await;
        }
    }

    /// Prints the result of a comparison. A difference stops a migration to Cairn, but not one back to etcd.
    fn report(&self, compared: ComparisonResult, all: &[Member]) -> Result<(), Failure> {
        let next_step = verification::next_step(all, self.members.to);
        match compared {
            ComparisonResult::Same(revision, gaps) => {
                line(&format!("  all {} members have the same data at revision {revision}", all.len()))?;
                gaps.iter().try_for_each(|gap| line(&format!("  {gap}")))
            }
            ComparisonResult::Different(what) if self.members.to == Kind::Etcd => {
                line(&format!("  {what}. {next_step}"))
            }
            ComparisonResult::Different(what) => {
                Err(Failure::new(ERROR, format!("{what}\nThe migration has stopped. {next_step}.")))
            }
            ComparisonResult::Failed(why) => Err(stopped(why)),
        }
    }

    /// Queries all members, with retries, because the member list is not available during an election.
    async fn query_all(&mut self) -> Result<Vec<Member>, Failure> {
        for _ in 0..MAX_FAILURES {
            if let Ok(all) = self.members.query_all().await {
                return Ok(all);
            }
            sleep(INTERVAL).await;
        }
        self.members.query_all().await
    }

    /// The highest commit index that any member reports.
    async fn committed(&mut self) -> u64 {
        let all = self.query_all().await.unwrap_or_default();
        let known = all.iter().filter_map(|member| Some(member.info.as_ref().ok()?.status.raft_index));
        known.max().unwrap_or(0)
    }
}
