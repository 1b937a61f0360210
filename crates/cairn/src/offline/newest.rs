//! `--restore-if-empty`: what `cairn restore` does without flags, within a starting process.
//!
//! No operator reads the result before clients do. So a doubt that the command leaves to its operator is an error here.

use api::limits::TXN_STACK_BYTES;
use backup::{Archive, Until, time_text, unix_time};
use ctl::{Failure, Relatives};
use server::{Compression, Config};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use super::store::{Store, described};
use super::{Error, Restore, Staging};

/// Restores the newest state as a cluster of this one member. False if there are no backups.
///
/// # Errors
/// Why nothing was restored.
pub(crate) async fn restore(member: Config) -> Result<bool, String> {
    let (done, result) = oneshot::channel();
    let run = move || Builder::new_current_thread().enable_all().build()?.block_on(attempt(&member));
    // The work blocks, and needs the stack of the thread that applies entries.
    let thread = std::thread::Builder::new().name("restore".to_owned()).stack_size(TXN_STACK_BYTES);
    thread
        .spawn(move || drop(done.send(run())))
        .map_err(|error| format!("cannot start a thread: {error}"))?;
    // A server's `--key-file` is that of TLS.
    let reason =
        |failure: Failure| failure.message.unwrap_or_default().replace("--key-file", "--backup-key-file");
    result.await.map_err(|_| "the restore panicked")?.map_err(reason)
}

async fn attempt(member: &Config) -> Result<bool, Failure> {
    let backups = member.backup.clone().expect("the flag is refused without --backup-url");
    let report = |reason: &str| tracing::info!(reason, "waiting for the restore");
    let store = Store { root: backups.to, keys: backups.keys, cluster: String::new(), report };
    if !backup::has_backups(&store.root).await? {
        return Ok(false);
    }
    let archive = select(&store).await?;
    let scratch = Staging::scratch(&member.data_dir)?;
    let mut options = Restore {
        snapshot: scratch.path().join("snapshot.db"),
        name: member.duties.name.clone(),
        members: [(member.duties.name.clone(), member.duties.peer_urls.clone())].into(),
        token: member.cluster_token.clone(),
        data_dir: member.data_dir.clone(),
        allows_other_files: true,
        wal_dir: member.wal_dir.clone(),
        compresses: member.compression == Compression::Zstd,
        ..Restore::default()
    };
    set_aside_unused(member)?;
    super::check_free(&options)?;
    report(&format!("reading the backups of cluster {:x}", archive.cluster));
    let wanted = Until::Newest.into();
    let found = backup::save(&archive, wanted, scratch.path(), &options.snapshot, &mut |_, _, _| {}).await?;
    let found = store.note(&archive, found, wanted).await;
    report(&format!("writing {}", described(found.moment)));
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

/// The cluster whose newest state is beyond doubt the one to continue.
async fn select(store: &Store) -> Result<Archive, Failure> {
    let archive = store.settled(Until::Newest.into()).await?;
    let explain =
        |seconds| (store.report)(&format!("checking for up to {seconds} s that the cluster has stopped"));
    if backup::is_written(&archive, explain).await? {
        return Err(Failure::from(format!(
            "cluster {:x} is running, and writes to this --backup-url. Join it, stop it, or use another URL",
            archive.cluster
        )));
    }
    let found = backup::find(&archive, Until::Newest.into()).await?;
    if found.moment.revision <= 1
        && let Some(other) = Relatives::load(&store.root, &store.keys, store.report)
            .await
            .alternative(archive.cluster, found.timeline)
    {
        return Err(Failure::from(format!(
            "the newest backup is of a cluster that never had a key; --timeline {} selects {}",
            other.timeline,
            described(other.end)
        )));
    }
    Ok(archive)
}

/// Moves away what an interrupted first start has left. It is kept, since a database that cannot be opened looks the same.
fn set_aside_unused(member: &Config) -> Result<(), Error> {
    let dir = member.dir();
    if !dir.member().exists() {
        return Ok(());
    }
    let _lock = dir.lock()?;
    if dir.has_wal() {
        // An operator has restored a member meanwhile.
        return Err(Error::DataDir(member.data_dir.clone()));
    }
    let kept = dir.root().join(format!("member-damaged-{}", time_text(unix_time()).replace(':', "")));
    tracing::info!(path = %kept.display(), "setting aside the files of an unfinished first start");
    std::fs::rename(dir.member(), kept).map_err(Error::io("rename", dir.member()))
}
