//! Corrupts or truncates the files of a minority of the members. A damaged member may refuse to start or exit
//! later, but its responses are checked like all others.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use history_checker::edn::string;
use process_harness::Random;
use tokio::time::{sleep, timeout};

use super::{Nemesis, POLL};
use crate::cluster::MembershipState;
use crate::comparison;
use crate::schedule::{Fault, ScheduledFault};

/// The unit in which a file is scanned for non-zero data.
const BLOCK: usize = 4_096;

impl Nemesis<'_> {
    /// Stops the target members, damages their files, and restarts them. The targets are replaced afterwards
    /// even if they serve, because undetected damage could otherwise accumulate on a majority.
    pub(super) async fn damage(
        &self,
        scheduled: ScheduledFault,
        targets: &[usize],
        random: Random,
    ) -> Result<()> {
        targets.iter().for_each(|&index| self.cluster.retire(self.run, index));
        // Raft assumes that voters forget nothing. So the other members must first have every entry that the
        // targets have acknowledged. `agreed_id` makes a linearizable request at each remaining member, so
        // its success shows that each of them has every committed entry. `retry` uses the text and the target
        // only for its error message.
        self.retry("get the cluster to serve without", targets[0], async || self.agreed_id(targets[0]).await)
            .await?;
        let result = self.run_damaged(scheduled, targets, random).await;
        self.replace(targets).await.and(result)
    }

    /// Damages one file of each stopped target, and starts the target. The hashes of the targets that serve
    /// are compared with that of a healthy member.
    async fn run_damaged(
        &self,
        scheduled: ScheduledFault,
        targets: &[usize],
        mut random: Random,
    ) -> Result<()> {
        let Self { run, cluster, .. } = self;
        for &index in targets {
            let directory = cluster.directory(index);
            let file = choose_file(&directory, run.options.has_explicit_faults, &mut random)?;
            let path = directory.join(&file);
            let file_random = random.fork();
            let change =
                tokio::task::spawn_blocking(move || damage_file(&path, scheduled.fault, file_random))
                    .await??;
            let sentence = format!("{}: {} {change}", cluster.name(index), file.display());
            self.print(&format!("  {sentence}"));
            run.recorder.journal("damage", &string(&sentence));
            cluster.set_membership(run, index, MembershipState::Damaged);
            cluster.start(index)?;
        }
        let mut compared = vec![random.pick(&cluster.regular())];
        for &index in targets {
            let exits = async {
                while cluster.is_running(index) {
                    sleep(POLL).await;
                }
            };
            let serves = async {
                while !run.serves(index).await {
                    sleep(POLL).await;
                }
            };
            tokio::select! {
                _ = timeout(4 * run.request_timeout(), exits) => {}
                () = serves => compared.push(index),
            }
        }
        if compared.len() > 1 {
            run.sleep_unless_stopped(scheduled.length).await;
            // The clients read only recent keys, but a hash covers all.
            comparison::compare_once(run, &compared).await;
        }
        Ok(())
    }
}

/// Picks the file to damage: the last WAL segment, or the database. etcd's database has no checksums, so it
/// is a candidate only if `is_requested`, which means that the user named the fault in `--faults`.
fn choose_file(directory: &Path, is_requested: bool, random: &mut Random) -> Result<PathBuf> {
    let wal = Path::new("member/wal");
    let entries = directory.join(wal).read_dir().into_iter().flatten().flatten();
    let names = entries.map(|entry| wal.join(entry.file_name()));
    let segment = names.filter(|name| name.extension().is_some_and(|extension| extension == "wal")).max();
    let databases = ["member/cairn.redb"].into_iter().chain(is_requested.then_some("member/snap/db"));
    let database = databases.map(PathBuf::from).find(|name| directory.join(name).is_file());
    let files = Vec::from_iter(segment.into_iter().chain(database));
    ensure!(!files.is_empty(), "{} has no WAL and no database", directory.display());
    Ok(random.pick(&files))
}

/// Truncates a file or flips some of its bits, and returns a description of the damage. The damage is placed
/// only at non-zero bytes, because most of a file can be preallocated space.
fn damage_file(path: &Path, fault: Fault, mut random: Random) -> Result<String> {
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    let read = |start: u64| {
        let mut block = [0; BLOCK];
        file.read_exact_at(&mut block[..(length - start).min(BLOCK as u64) as usize], start).map(|()| block)
    };
    let mut used_blocks = Vec::new();
    for start in (0..length).step_by(BLOCK) {
        used_blocks.extend((read(start)? != [0; BLOCK]).then_some(start));
    }
    let last = *used_blocks.last().with_context(|| format!("{} has no data", path.display()))?;
    // Damage at the end is the hardest to distinguish from a torn write.
    if random.one_in(3) {
        used_blocks = vec![last];
    }
    let mut bytes_to_damage = BTreeSet::new();
    for _ in 0..random.pick(&[1, 1, 4, 16]) {
        let start = random.pick(&used_blocks);
        let nonzero_bytes = Vec::from_iter((start..).zip(read(start)?).filter(|(_, byte)| *byte != 0));
        bytes_to_damage.insert(random.pick(&nonzero_bytes));
    }
    if let (Fault::Truncate, Some(&(at, _))) = (fault, bytes_to_damage.last()) {
        file.set_len(at)?;
        return Ok(format!("was deliberately truncated from {length} to {at} bytes"));
    }
    for &(at, byte) in &bytes_to_damage {
        file.write_all_at(&[byte ^ 1 << random.below(8_u8)], at)?;
    }
    Ok(format!(
        "was deliberately corrupted: one bit is flipped at each of the byte offsets {:?}",
        Vec::from_iter(bytes_to_damage.iter().map(|(at, _)| at))
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn damage_changes_a_nonzero_byte_or_fails() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for seed in 0..40 {
            let mut random = Random::new(seed);
            let fault = random.pick(&[Fault::Bitflip, Fault::Truncate]);
            let mut bytes = vec![0; 1 + random.below(3 * BLOCK)];
            std::fs::write(&file, &bytes).unwrap();
            assert!(damage_file(file.path(), fault, random.fork()).is_err());
            let at = random.below(bytes.len());
            bytes[at] = 1;
            std::fs::write(&file, &bytes).unwrap();
            damage_file(file.path(), fault, random).unwrap();
            let flipped = std::fs::read(&file).unwrap().get(at).map(|byte| (byte ^ 1).count_ones());
            assert_eq!(flipped, (fault == Fault::Bitflip).then_some(1), "{seed}");
        }
    }

    #[test]
    fn the_database_of_etcd_is_damaged_only_on_request() {
        let directory = tempfile::tempdir().unwrap();
        let names =
            ["member/snap/db", "member/wal/1.wal", "member/wal/0.wal", "member/wal/2.tmp"].map(PathBuf::from);
        for path in names.iter().map(|name| directory.path().join(name)) {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            File::create(path).unwrap();
        }
        for (is_requested, expected) in [(false, &names[1..2]), (true, &names[..2])] {
            let chosen = (0..20)
                .map(|seed| choose_file(directory.path(), is_requested, &mut Random::new(seed)).unwrap());
            assert!(BTreeSet::from_iter(chosen).iter().eq(expected));
        }
    }
}
