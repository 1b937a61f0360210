//! Starts members on the disks that crashes leave, and compares them with the model.

use std::sync::Arc;

use mvcc::{KeyRange, RangeQuery};

use crate::Random;
use crate::crash::CrashPoint;
use crate::disk::Disk;
use crate::image::Image;
use crate::member::{Member, Plan, Stopped};
use crate::model::Model;
use crate::workload::Workload;

/// The state after each entry of a log.
#[derive(Clone, Debug, Default)]
pub struct History {
    states: Vec<(u64, Arc<Model>)>,
}

impl History {
    /// The state after the entry at `index`.
    pub fn at(&self, index: u64) -> Arc<Model> {
        let after = self.states.partition_point(|(at, _)| *at <= index);
        after.checked_sub(1).map(|last| self.states[last].1.clone()).unwrap_or_default()
    }

    /// Adds the entries that a member has written since its start. They replace those after the ones it
    /// recovered.
    pub fn extend(&mut self, member: &Member) {
        self.states.retain(|(index, _)| *index <= member.recovered());
        for (index, data) in member.written() {
            let mut state = Model::clone(&self.at(index - 1));
            state.apply(&data);
            self.states.push((index, Arc::new(state)));
        }
    }

    /// The last index.
    pub fn last(&self) -> u64 {
        self.states.last().map_or(0, |(index, _)| *index)
    }
}

/// Runs members, crashes them, and counts the crashes.
#[derive(Debug)]
pub struct Check {
    /// The sizes of every member.
    pub plan: Plan,
    /// Images on which a member was started and compared.
    pub images: u64,
    /// Of these, images of a crash during or after the recovery from another crash.
    pub second: u64,
    /// Of these, images without some of the proposed entries, none of which was acknowledged.
    pub shorter: u64,
}

/// How many crashes of one run are tried.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// Images at each call that is tried.
    pub images: usize,
    /// One in so many calls is tried.
    pub calls: u64,
    /// After one in so many crashes the next run is crashed too, from its recovery on; 0 for none.
    pub again: u64,
    /// Also every image in which exactly one unsynced change survives, or exactly one is lost.
    pub singles: bool,
}

impl Check {
    /// A check that has tried nothing yet.
    pub fn new(plan: Plan) -> Check {
        Check { plan, images: 0, second: 0, shorter: 0 }
    }

    /// Runs a member from an empty disk, and then tries the crashes of that run that `effort` asks for.
    ///
    /// # Errors
    /// The first difference from the model, and the crash that led to it.
    pub fn run(&mut self, seed: u64, commands: u64, effort: Effort) -> Result<(), String> {
        let disk = Disk::new(&Image::default());
        let mut random = Random::new(seed);
        let mut member =
            Member::start(&disk, &self.plan, seed).map_err(|e| format!("first start: {}", e.0))?;
        run_workload(&mut member, &mut random, commands, seed).map_err(|e| format!("first run: {}", e.0))?;
        let mut history = History::default();
        history.extend(&member);
        compare(&member, &history.at(member.applied()), &mut random)?;
        drop(member);
        self.crash(&disk, &history, 0, effort, &mut random)
    }

    /// Tries crashes at the calls that `disk` has recorded.
    fn crash(
        &mut self,
        disk: &Disk,
        history: &History,
        acknowledged: u64,
        effort: Effort,
        random: &mut Random,
    ) -> Result<(), String> {
        let mut crash_point = CrashPoint::new(disk);
        let mut call = 0;
        while crash_point.advance() {
            call += 1;
            if !random.one_in(effort.calls) {
                continue;
            }
            let some = crash_point.images(effort.images, random);
            let singles = crash_point.single_images().filter(|_| effort.singles);
            for (number, image) in some.into_iter().chain(singles).enumerate() {
                let acknowledged = crash_point.acknowledged().max(acknowledged);
                let again = effort.again > 0 && random.one_in(effort.again);
                let seed = random.next_u64();
                self.recover(&image, history, acknowledged, again, seed)
                    .map_err(|what| format!("crash after call {call}, image {number}: {what}"))?;
            }
        }
        Ok(())
    }

    /// Starts a member on the disk that a crash left, compares it, lets it go on, and compares it again. With
    /// `again` it is crashed too.
    ///
    /// # Errors
    /// The first difference from the model.
    pub fn recover(
        &mut self,
        image: &Image,
        history: &History,
        acknowledged: u64,
        again: bool,
        seed: u64,
    ) -> Result<(), String> {
        self.images += 1;
        let mut random = Random::new(seed);
        let disk = Disk::new(image);
        let mut member = Member::start(&disk, &self.plan, seed).map_err(|e| format!("recovery: {}", e.0))?;
        let first = member.recovered();
        let last = history.last();
        if first < acknowledged {
            return Err(format!("entry {acknowledged} was acknowledged, the log ends at {first}"));
        }
        // A failed start may have left the first, empty entry of its term.
        if first > last.max(1) + 1 {
            return Err(format!("the log ends at entry {first}, but only {last} were ever written"));
        }
        self.shorter += u64::from(first < last);
        compare(&member, &history.at(first), &mut random)?;

        let commands = 1 + random.below(6);
        run_workload(&mut member, &mut random, commands, seed).map_err(|e| format!("next run: {}", e.0))?;
        let mut longer = history.clone();
        longer.extend(&member);
        compare(&member, &longer.at(member.applied()), &mut random)?;
        drop(member);
        if again {
            let before = self.images;
            let effort = Effort { images: 4, calls: 4, again: 0, singles: false };
            self.crash(&disk, &longer, acknowledged, effort, &mut random)
                .map_err(|what| format!("{what}, in the run after it"))?;
            self.second += self.images - before;
        }
        Ok(())
    }
}

/// Proposes commands in batches, with background work in between, in a random order.
///
/// # Errors
/// The member stopped.
pub fn run_workload(
    member: &mut Member,
    random: &mut Random,
    commands: u64,
    seed: u64,
) -> Result<(), Stopped> {
    let mut workload = Workload::new(seed);
    let mut left = commands;
    while left > 0 {
        match random.below(8) {
            0 => member.flush()?,
            1 => member.compact()?,
            _ => {
                let batch = (1 + random.below(5)).min(left);
                left -= batch;
                let revision = member.shared().store.current_revision();
                let batch: Vec<_> = (0..batch).map(|_| workload.command(revision)).collect();
                member.propose(&batch);
                // The next batch may be proposed before this one is written, or applied.
                if !random.one_in(4) {
                    member.write()?;
                    if !random.one_in(4) {
                        member.run_until_idle()?;
                    }
                }
            }
        }
    }
    member.run_until_idle()
}

/// Compares a member that has applied its whole log with the model.
///
/// # Errors
/// The first difference.
pub fn compare(member: &Member, model: &Model, random: &mut Random) -> Result<(), String> {
    let store = &member.shared().store;
    let equal = |what: &str, found: &dyn std::fmt::Debug, wanted: &dyn std::fmt::Debug| {
        let found = format!("{found:?}");
        let wanted = format!("{wanted:?}");
        if found == wanted { Ok(()) } else { Err(format!("{what} is {found}, not {wanted}")) }
    };
    equal("the revision", &store.current_revision(), &model.revision)?;
    equal("the compacted revision", &store.compact_revision(), &model.compacted)?;
    let oldest = model.compacted.max(1);
    let older = oldest + random.below((model.revision - oldest + 1) as u64) as i64;
    for revision in [model.revision, older] {
        let query = RangeQuery { revision, ..RangeQuery::new(KeyRange::all()) };
        let found = store.range(&query).map_err(|e| format!("range at {revision}: {e}"))?;
        let found: Vec<_> = found.records.iter().map(mvcc::Record::decode).collect();
        let wanted = model.at(revision);
        if found != wanted {
            return Err(format!("at revision {revision} there is {found:?}, not {wanted:?}"));
        }
    }
    let hash = store.hash_kv(0).map_err(|e| format!("hash: {e}"))?;
    equal("the hash", &hash.hash, &model.hash())?;
    let lessor = member.shared().lessor.lock();
    let mut leases = Vec::new();
    for (_, id) in lessor.page(None, usize::MAX) {
        let mut keys: Vec<Vec<u8>> =
            lessor.keys(id).unwrap_or_default().into_iter().map(<[u8]>::to_vec).collect();
        keys.sort();
        leases.push((id.0, keys));
    }
    leases.sort();
    let wanted: Vec<_> = model
        .leases()
        .into_iter()
        .map(|(id, keys)| (id, keys.iter().map(|k| k.to_vec()).collect::<Vec<_>>()))
        .collect();
    equal("the lease list", &leases, &wanted)
}
