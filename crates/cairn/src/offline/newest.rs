//! `--restore-if-empty`: a member that starts without data restores the newest backup by itself.
//! [`backup::Store::unattended`] chooses the state, which is the last one in the backups of a cluster that
//! has stopped.

use backup::{Store, described};
use ctl::Failure;
use server::{Compression, Config, EmptyMachine};

use super::{Restore, RestoreScratch};

/// Restores the newest state as a cluster whose only member is this one. Returns false if there are no
/// backups.
///
/// # Errors
/// Nothing was restored, for the given reason. The caller retries.
pub(crate) async fn restore(member: Config) -> Result<bool, String> {
    let restored = backup::on_thread(async move || Ok(attempt(&member).await)).await;
    restored.map_err(|error| error.to_string())?.map_err(|failure| failure.message.unwrap_or_default())
}

async fn attempt(member: &Config) -> Result<bool, Failure> {
    let backups = member.backup.as_ref().expect("the flag is refused without --backup-url");
    let report = |reason: &str| tracing::info!(reason, "waiting for the restore");
    let store = Store { report, ..backups.store() };
    // `machine` stands for this machine, which has found no cluster to join. `unattended` uses it to check
    // that the cluster which wrote the backups is not running.
    let machine = EmptyMachine::new(member);
    let Some(chosen) = store.unattended(&machine).await? else { return Ok(false) };
    let choice = &chosen.choice;
    let mut options = Restore {
        name: member.duties.name.clone(),
        members: [(member.duties.name.clone(), member.duties.peer_urls.clone())].into(),
        token: member.cluster_token.clone(),
        data_dir: member.data_dir.clone(),
        allows_other_files: true,
        wal_dir: member.wal_dir.clone(),
        compresses: member.compression == Compression::Zstd,
        ..Restore::default()
    };
    let scratch = RestoreScratch::new(&options)?;
    // Move aside what a failed first start has left, and check that the destination is free.
    super::restore::set_aside_unused(&member.dir())?;
    super::make_room(&options)?;
    report(&format!("reading the backups of cluster {:x}", choice.archive.cluster));
    let found = options.rebuild(&choice.archive, choice.wanted, &scratch, &mut |_, _, _| {}).await?;
    // `rebuild` has built the member's database from the backups, in `scratch`. Check that the cluster which
    // wrote the backups has not started again meanwhile.
    store.confirm(&chosen, &machine).await?;
    // Log any reasons why the state may not be the expected one. The returned `found` has the highest
    // revision and term of all clusters at the backup URL.
    let found = choice.report_caveats(found);
    report(&format!("writing {}", described(found.moment)));
    // Raise the revision and the term above all that clients may have seen.
    options.continue_from(&found, backup::default_bump(found.moment.revision, found.highest_revision));
    let restored = super::restore(&options, &mut |_, _, _| {})?;
    tracing::warn!(
        state = described(found.moment),
        timeline = %found.timeline,
        "cluster-id" = format!("{:x}", restored.cluster_id),
        "current-rev" = restored.revision,
        "restored the newest backup; any later writes are lost"
    );
    Ok(true)
}
