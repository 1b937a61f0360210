//! The faults that remove and add members. They also work while other faults keep members from responding.
//!
//! A request may take effect despite an error, so each attempt first reads the member list to see what is
//! left to do. A change is complete when the member list of every remaining member shows it.

use anyhow::{Context as _, Result, anyhow, ensure};
use api::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
};
use futures_util::future::{join_all, select_ok};
use tokio::time::{Instant, sleep};

use super::{Nemesis, POLL, RECOVERY};
use crate::cluster::MembershipState;
use crate::schedule::ScheduledFault;

impl Nemesis<'_> {
    /// Kills members, removes them, and adds voters with empty disks at their addresses.
    pub(super) async fn replace(&self, targets: &[usize]) -> Result<()> {
        targets.iter().for_each(|&index| self.cluster.retire(self.run, index));
        for &index in targets {
            self.remove(index).await?;
        }
        for &index in targets {
            self.add(index, false).await?;
        }
        Ok(())
    }

    /// Shrinks the cluster and grows it again: removes members while they run and have clients, and later
    /// adds as many new members.
    pub(super) async fn resize(&self, scheduled: ScheduledFault, targets: &[usize]) -> Result<()> {
        let Self { run, cluster, .. } = self;
        for &index in targets {
            cluster.set_membership(run, index, MembershipState::Removed);
            self.remove(index).await?;
        }
        // The removed members keep running for a while, to test that they do not serve their stale data. That
        // must hold even for a member that has not learned of its removal, or that is restarted.
        run.sleep_unless_stopped(scheduled.length).await;
        targets.iter().for_each(|&index| cluster.retire(run, index));
        for &index in targets {
            // A lone member would lose its quorum if a second voter were added before it has started, so the
            // new member joins as a learner. In a larger cluster, the seed decides between a learner and a
            // voter.
            self.add(index, cluster.regular().len() == 1 || scheduled.seed.is_multiple_of(2)).await?;
        }
        Ok(())
    }

    async fn remove(&self, index: usize) -> Result<()> {
        self.retry("remove", index, async || {
            if let (via, Some(Member { id, .. })) = self.first_member_entry(index).await? {
                self.call(via, MemberRemoveRequest { id }).await?;
            }
            ensure!(self.agreed_id(index).await?.is_none(), "it is still in the member list");
            Ok(())
        })
        .await
    }

    /// Adds the retired member `index` with a new ID and an empty disk, promotes it if it is a learner, and
    /// waits until it serves.
    async fn add(&self, index: usize, is_learner: bool) -> Result<()> {
        let Self { run, cluster, .. } = self;
        let request_addition = async || {
            if let (via, None) = self.first_member_entry(index).await? {
                self.call(via, MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(index)], is_learner })
                    .await?;
            }
            self.agreed_id(index).await?.context("it is not in the member list")
        };
        let id = self.retry("add", index, request_addition).await?;
        cluster.wipe(index, id)?;
        cluster.set_membership(run, index, MembershipState::Joining);
        self.retry("start", index, async || {
            cluster.record_exits(run);
            cluster.start(index)?;
            run.connect(index).await.map_err(|error| anyhow!("{error}"))?;
            if let (via, Some(Member { is_learner: true, .. })) = self.first_member_entry(index).await? {
                self.call(via, MemberPromoteRequest { id }).await?;
            }
            ensure!(run.serves(index).await, "it does not serve reads");
            Ok(())
        })
        .await?;
        cluster.set_membership(run, index, MembershipState::Regular);
        Ok(())
    }

    /// Retries `attempt` until it succeeds. Gives up once the cluster has been free of process and network
    /// faults for [`RECOVERY`], the time in which a healed cluster must serve again. `verb` and `index` name
    /// the action and the member in the error.
    pub(super) async fn retry<T>(
        &self,
        verb: &str,
        index: usize,
        attempt: impl AsyncFn() -> Result<T>,
    ) -> Result<T> {
        let begun = Instant::now();
        loop {
            match attempt().await {
                Err(_) if self.is_disturbed() || begun.max(self.healed.get()).elapsed() < RECOVERY => {
                    sleep(POLL).await
                }
                result => {
                    return result.with_context(|| format!("cannot {verb} {}", self.cluster.name(index)));
                }
            }
        }
    }

    /// Requests the current member list from the member `via`, and returns the entry of the member `index`.
    async fn member_entry(&self, via: usize, index: usize) -> Result<Option<Member>> {
        let urls = [self.cluster.peer_url(index)];
        let list = self.call(via, MemberListRequest { linearizable: true }).await?;
        Ok(list.members.into_iter().find(|member| member.peer_ur_ls == urls))
    }

    /// Requests the member list from all regular members. Returns the index of the first member that
    /// responds, and the entry for `index` in its list. The request is linearizable, so that member can reach
    /// a quorum.
    async fn first_member_entry(&self, index: usize) -> Result<(usize, Option<Member>)> {
        let query = |via| Box::pin(async move { anyhow::Ok((via, self.member_entry(via, index).await?)) });
        Ok(select_ok(self.cluster.regular().into_iter().map(query)).await?.0)
    }

    /// The ID that all regular members list for `index`, or `None` if none lists it. Fails if their lists
    /// differ. The requests are linearizable, so on success each of these members has applied all committed
    /// entries.
    pub(super) async fn agreed_id(&self, index: usize) -> Result<Option<u64>> {
        let query = async |via| anyhow::Ok(self.member_entry(via, index).await?.map(|member| member.id));
        let ids: Vec<_> = join_all(self.cluster.regular().into_iter().map(query))
            .await
            .into_iter()
            .collect::<Result<_>>()?;
        ensure!(ids.iter().all(|id| *id == ids[0]), "the member lists differ");
        Ok(ids[0])
    }
}
