//! Before an unplanned promotion, a replica fetches the newer entries that have survived in the backups, on
//! members or on other replicas. Each such timeline of the backups, member or replica is a *survivor*.
//!
//! There are two phases. The running replica compares its log with the survivors without storing anything, so
//! that a refused promotion changes nothing. The start that makes it a member then fetches the entries, but
//! only from the survivors that had newer ones.

use std::convert::Infallible;

use api::cairnpb::PromotionCheck;
use api::cairnpb::promotion_check::Verdict;
use apply::recovery::{RecoveryFacts, RecoveryKind, Surviving};
use backend::Backend;
use controllers::recovery::survivors::{Batch, Tail, compare};
use controllers::startup::StoredMember;
use datadir::CatchUp;
use raft::{Index, Term};
use replica::ReplicaHost as _;
use wal::LogReader;

use super::follower;
use super::promotion::PromotionChoices;
use crate::bootstrap::{StartError, startup_error};
use crate::config::Config;
use crate::member::Member;
use crate::spawn;
use crate::survivors::backups::{self, Reader};
use crate::survivors::{self, Search};

/// The input from which `compare` decides whether a promotion may continue. `is_explicit` is false: the
/// operator has not chosen to drop the newer writes.
const FACTS: RecoveryFacts = RecoveryFacts {
    recovery_kind: RecoveryKind::Promotion,
    surviving: Surviving::Nothing,
    is_explicit: false,
    has_every_write: false,
    is_fenced: false,
};

/// Compares a running replica with the backups, its sources and the other replicas.
pub(super) async fn check(member: &Member, choices: PromotionChoices) -> (PromotionCheck, CatchUp) {
    let this = member.this();
    let compared = spawn::blocking(move || {
        let member = this?;
        let wal = member.replication.log()?;
        survivors::wait(|| async { Ok(compare_running(&member, &wal, choices).await) }).ok()
    });
    let stopping = || (Verdict::Failed, "this replica is stopping".to_owned(), CatchUp::default());
    let (verdict, text, catch_up) = compared.await.ok().flatten().unwrap_or_else(stopping);
    (PromotionCheck { name: "writes".to_owned(), verdict: verdict.into(), text }, catch_up)
}

async fn compare_running(
    member: &Member,
    wal: &LogReader,
    choices: PromotionChoices,
) -> (Verdict, String, CatchUp) {
    let follower = follower::of(member);
    // The time index has the last applied index together with its revision. The argument is a time, which is
    // not needed here.
    let applied = member.time_index().newest(0);
    let last = follower.upstream.position();
    let id = member.id();
    let last = (Term(last.term), Index(last.index));
    // The tail is the end of this replica's log, which is compared with the survivors' logs.
    let mut tail = Tail::read(id, wal, last, (Index(applied.index), applied.revision));
    let mut urls = follower.upstream.other_replicas();
    urls.extend(follower.upstream.urls().iter().map(ToString::to_string).chain(member.member_urls()));
    let config = member.config();
    let incarnation = member.cluster().lineage.incarnation;
    let search = Search { config, id, cluster_id: member.cluster_id(), incarnation };
    let facts = RecoveryFacts { is_explicit: choices.drop_writes, ..FACTS };
    let needs_backups = facts.needs_backups()
        && !choices.force
        && !choices.ignore_unreadable_backups
        && !config.ignore_unreadable_backups;
    let reader = Reader::new(follower.backups.as_ref(), member.cluster_id(), &member.cluster().backups);
    let (timelines, unread) = match reader.attempt(needs_backups).await {
        Ok(timelines) => (timelines, None),
        Err(error) if needs_backups => {
            return (Verdict::Failed, backups::refusal(&error), CatchUp::default());
        }
        Err(error) => (Vec::new(), Some(error)),
    };
    let found = search.run(&tail, timelines, &urls).await;
    let Ok(compared) = compare(&mut tail, &found, facts, |_| Ok::<_, Infallible>(())).await;

    // The survivors from which the promotion would copy entries. One without a URL is a timeline of the
    // backups.
    let donors = || compared.taken_from.iter().map(|at| &found[*at]);
    let catch_up = CatchUp {
        urls: donors().filter_map(|donor| Some(donor.url()?.to_owned())).collect(),
        reads_backups: donors().any(|donor| donor.url().is_none()),
        may_skip_backups: !needs_backups,
        parent: compared.parent,
    };
    let names = Vec::from_iter(donors().map(survivors::Found::name)).join(" and ");
    let (verdict, text) = match (survivors::loss(&found, &compared, "--force"), unread) {
        (Some(loss), _) if !choices.force && !choices.drop_writes => (Verdict::Failed, loss),
        (Some(_), _) => {
            (Verdict::Warning, "newer writes have survived elsewhere, and are left out".to_owned())
        }
        (None, Some(error)) => (Verdict::Warning, format!("{}: {error}", backups::UNREAD)),
        _ if names.is_empty() => {
            (Verdict::Ok, "no backup, member or replica that responds has newer writes".to_owned())
        }
        _ => (Verdict::Ok, format!("the promotion takes the newer writes of {names}")),
    };
    (verdict, text, catch_up)
}

/// Fetches and stores the entries, during the start. The promotion is already decided, so it continues
/// without the members and replicas that have been lost since the check.
pub(super) fn take(
    config: &Config,
    backend: &Backend,
    stored: &mut StoredMember,
    catch_up: &CatchUp,
) -> Result<(), StartError> {
    let failed = |error| startup_error(config, error);
    survivors::wait(|| async {
        let mut tail = Tail::of(backend, stored).map_err(failed)?;
        let incarnation = stored.shared.cluster.get().lineage.incarnation;
        let search = Search { config, id: stored.id, cluster_id: stored.cluster_id, incarnation };
        let backups = config.backup.as_ref().filter(|_| catch_up.reads_backups);
        let reader = Reader::new(backups, stored.cluster_id, &stored.shared.cluster.get().backups);
        let timelines =
            reader.for_start(!catch_up.may_skip_backups && !config.ignore_unreadable_backups).await;
        let found = search.run(&tail, timelines, &catch_up.urls).await;
        // Appends a survivor's entries to this replica's log, and applies the committed ones.
        let keep =
            |batch: Batch<'_>| controllers::recovery::keep(backend, stored, batch.entries, batch.committed);
        let compared = compare(&mut tail, &found, FACTS, keep).await.map_err(failed)?;
        survivors::report(&found, &compared, stored.shared.store.current_revision());
        // `ahead` is a survivor whose newer writes could not be copied, with the reason.
        if let Some((at, error)) = &compared.ahead {
            tracing::error!(
                from = found[*at].name(),
                %error,
                "cannot take all newer log entries; keep that data"
            );
        }
        Ok(())
    })
}
