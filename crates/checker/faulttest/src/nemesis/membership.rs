//! Removes and adds members, also while other faults keep them from responding.
//!
//! A request may take effect despite an error, so the member lists decide what comes next. A change is complete when every remaining
//! member lists it.

use anyhow::{Context as _, Result, anyhow, ensure};
use api::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
};
use futures_util::future::{join_all, select_ok};
use tokio::time::{Instant, sleep};

use super::{Nemesis, POLL, RECOVERY};
use crate::cluster::Standing;
use crate::schedule::Turn;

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

    /// Removes members while they run and have clients, and then adds as many.
    pub(super) async fn resize(&self, turn: Turn, targets: &[usize]) -> Result<()> {
        let Self { run, cluster, .. } = self;
        for &index in targets {
            cluster.set_standing(run, index, Standing::Removed);
            self.remove(index).await?;
        }
        // They may not know of their removal, or be restarted, and must not serve what they have.
        run.rest(turn.length).await;
        targets.iter().for_each(|&index| cluster.retire(run, index));
        for &index in targets {
            // A single member would lose its quorum to a second voter that has not started.
            self.add(index, cluster.regular().len() == 1 || turn.seed.is_multiple_of(2)).await?;
        }
        Ok(())
    }

    async fn remove(&self, index: usize) -> Result<()> {
        self.retry("remove", index, async || {
            if let (asked, Some(Member { id, .. })) = self.first_listing(index).await? {
                self.ask(asked, MemberRemoveRequest { id }).await?;
            }
            ensure!(self.agreed_id(index).await?.is_none(), "it is still in the member list");
            Ok(())
        })
        .await
    }

    async fn add(&self, index: usize, is_learner: bool) -> Result<()> {
        let Self { run, cluster, .. } = self;
        let announce = async || {
            if let (asked, None) = self.first_listing(index).await? {
                self.ask(asked, MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(index)], is_learner })
                    .await?;
            }
            self.agreed_id(index).await?.context("it is not in the member list")
        };
        let id = self.retry("add", index, announce).await?;
        cluster.wipe(index, id)?;
        cluster.set_standing(run, index, Standing::Joining);
        self.retry("start", index, async || {
            cluster.record_exits(run);
            cluster.start(index)?;
            run.connect(index).await.map_err(|error| anyhow!("{error}"))?;
            if let (asked, Some(Member { is_learner: true, .. })) = self.first_listing(index).await? {
                self.ask(asked, MemberPromoteRequest { id }).await?;
            }
            ensure!(run.serves(index).await, "it does not serve reads");
            Ok(())
        })
        .await?;
        cluster.set_standing(run, index, Standing::Regular);
        Ok(())
    }

    /// Repeats an attempt until it succeeds, for as long as a recovery may last.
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

    /// The entry of `index` in the current member list of `asked`.
    async fn listing(&self, asked: usize, index: usize) -> Result<Option<Member>> {
        let urls = [self.cluster.peer_url(index)];
        let list = self.ask(asked, MemberListRequest { linearizable: true }).await?;
        Ok(list.members.into_iter().find(|member| member.peer_ur_ls == urls))
    }

    /// A member that reaches a quorum, and its entry of `index`.
    async fn first_listing(&self, index: usize) -> Result<(usize, Option<Member>)> {
        let ask = |asked| Box::pin(async move { anyhow::Ok((asked, self.listing(asked, index).await?)) });
        Ok(select_ok(self.cluster.regular().into_iter().map(ask)).await?.0)
    }

    /// The ID that all regular members list for `index`, once each has applied all that is committed.
    pub(super) async fn agreed_id(&self, index: usize) -> Result<Option<u64>> {
        let ask = async |asked| anyhow::Ok(self.listing(asked, index).await?.map(|member| member.id));
        let ids: Vec<_> =
            join_all(self.cluster.regular().into_iter().map(ask)).await.into_iter().collect::<Result<_>>()?;
        ensure!(ids.iter().all(|id| *id == ids[0]), "the member lists differ");
        Ok(ids[0])
    }
}
