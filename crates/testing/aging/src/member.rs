//! One process: its map of times with the file, its schedules of compaction, and its writer of backups.

use std::io::Cursor;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use backup::{Archive, Budget, Control, DataOrigin, PendingFull, Plan, Route, Source};
use controllers::compaction::auto_compaction::Schedule;
use controllers::{AutoCompaction, backups};
use parking_lot::Mutex;
use raft::{Entry, Index, Term};
use testkit::Random;
use time_index::{Journal, TimeIndex, Write};

use crate::checks::AUTO_COMPACTIONS;
use crate::state::{State, seconds};

pub(crate) struct Member {
    pub host: Arc<Host>,
    pub journal: Journal,
    /// The length of the file of times after its last rewrite.
    rewritten: usize,
    /// One for each of [`AUTO_COMPACTIONS`].
    pub schedules: [Schedule; 2],
    writer: Pin<Box<dyn Future<Output = ()>>>,
}

/// The part that the writer shares.
pub(crate) struct Host {
    id: u64,
    state: Arc<State>,
    started: i64,
    random: Mutex<Random>,
    pub clock_error: AtomicI64,
    pub moments: TimeIndex,
    pub control: Control,
}

impl Member {
    pub(crate) fn start(id: u64, state: &Arc<State>, file: &[u8]) -> Member {
        let (clock_error, moments, control) = Default::default();
        let started = state.now();
        let state = Arc::clone(state);
        let random = Random::new(3 * started as u64 + id).into();
        let host = Arc::new(Host { id, state, started, random, clock_error, moments, control });
        let journal = Journal::new(1, id);
        host.moments.fall_behind();
        assert!(file.is_empty() || journal.restore(&host.moments, file, u64::MAX));
        let schedule =
            |period| Schedule::new(AutoCompaction::Periodic(seconds(period)), Duration::ZERO).unwrap();
        let (increments, increment_bytes) = Plan::INCREMENTS;
        let hourly = "1h".parse().unwrap();
        let daily = "1d".parse().ok();
        let plan = Plan { schedule: hourly, increments, increment_bytes, retention: None, drills: daily };
        let source = Arc::clone(&host);
        let archive = host.state.bucket.archive();
        let writer =
            Box::pin(async move { drop(backup::run(&*source, &archive, &plan, &source.control).await) });
        Member { host, journal, schedules: AUTO_COMPACTIONS.map(schedule), writer, rewritten: 0 }
    }

    pub(crate) fn save_times(&mut self, file: &mut Vec<u8>) {
        let host = &self.host;
        if self.journal.is_due(&host.moments, host.elapsed()) {
            let write = self.journal.next_write(&host.moments, host.elapsed(), host.time());
            let (Write::Append(bytes) | Write::Replace(bytes)) = &write;
            let mut cost = bytes.len();
            if matches!(write, Write::Replace(_)) {
                // A rewrite is no cost of its day if earlier days have appended at least a third as much.
                cost = cost.saturating_sub(3 * (file.len() - self.rewritten));
                self.rewritten = bytes.len();
                file.clear();
            }
            host.state.saved.fetch_add(cost as u64, Relaxed);
            file.extend(bytes);
        }
    }

    pub(crate) fn back_up(&mut self) {
        assert!(self.writer.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
}

impl Source for Host {
    fn id(&self) -> u64 {
        self.id
    }

    fn peers(&self) -> Vec<u64> {
        vec![(self.id + 1) % 3, (self.id + 2) % 3]
    }

    fn cluster(&self) -> apply::Published<apply::Cluster> {
        self.state.shared.cluster.clone()
    }

    /// The other members learn of the entry with the next one.
    async fn record(&self, change: apply::backups::Change, _: u64) -> bool {
        let index = self.state.commit(&apply::StateChange::from(&change));
        self.moments.applied(index, self.state.shared.store.current_revision());
        true
    }

    fn beginning(&self) -> DataOrigin {
        DataOrigin::default()
    }

    fn term(&self) -> u64 {
        self.state.term.load(Relaxed)
    }

    fn leading_term(&self) -> Option<u64> {
        Some(self.state.term.load(Relaxed)).filter(|term| term % 3 == self.id)
    }

    async fn confirm(&self, term: u64) -> bool {
        self.leading_term() == Some(term)
    }

    fn time(&self) -> i64 {
        self.state.now() + self.clock_error.load(Relaxed)
    }

    fn elapsed(&self) -> Duration {
        seconds(self.state.now() - self.started)
    }

    async fn sleep(&self, time: Duration) {
        let end = self.elapsed() + time;
        std::future::poll_fn(|_| if self.elapsed() < end { Poll::Pending } else { Poll::Ready(()) }).await;
    }

    fn random(&self) -> u64 {
        self.random.lock().next_u64()
    }

    fn moments(&self) -> &TimeIndex {
        &self.moments
    }

    fn logged(&self) -> u64 {
        self.state.logged.load(Relaxed)
    }

    async fn read_log(
        &self,
        after: Index,
        upto: Index,
        _: usize,
    ) -> Result<Option<(Term, Vec<Entry>)>, backup::Error> {
        let log = self.state.log.lock();
        let position = |index: Index| (index.0 + 1 - log[0].index.0) as usize;
        let term = match after.0.checked_sub(log[0].index.0) {
            Some(at) => log[at as usize].term,
            None if log[0].index.0 == 1 => Term(0),
            None => return Ok(None),
        };
        Ok(Some((term, log.range(position(after)..position(upto)).cloned().collect())))
    }

    async fn take(&self) -> Result<PendingFull, backup::Error> {
        self.state.flush();
        let taken = apply::snapshot::take(&self.state.backend).unwrap();
        let mut body = taken.write_to(Cursor::new(Vec::new())).unwrap();
        bolt::digest::append(&mut body).unwrap();
        let size = body.get_ref().len() as u64;
        let (send, pieces) = tokio::sync::mpsc::channel(1);
        send.try_send(Ok(body.into_inner().into())).unwrap();
        Ok(PendingFull { moment: self.moments.newest(self.time()), meta: taken.meta().clone(), size, pieces })
    }

    async fn drill(&self, archive: &Archive, route: Route) -> Result<(), backup::Error> {
        self.state.flush();
        let expected = backups::expected_hash(&self.state.shared.store, &route);
        let restored =
            backup::replay_for_drill(archive, &route, tempfile::tempdir().unwrap().path(), Budget::Unlimited)
                .await?;
        backups::check_drill(expected, &route, &restored).unwrap();
        Ok(())
    }
}
