//! The queues between the threads of a member.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use api::etcdserverpb::PutRequest;
use engine::{Mail, ProposalResult, RequestId};
use raft::{Proposal, ReadId};
use tokio::sync::mpsc::unbounded_channel;

use crate::{Config, Member, Server};

/// The longest time for a test.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A member with so many shards, whose mailboxes the tests read in place of runtime threads.
fn config(directory: &Path, shards: usize) -> Config {
    Config {
        duties: controllers::ControllerSettings {
            // A long tick interval: a tick also runs raft, and would hide an input that was left unhandled.
            heartbeat: Duration::from_secs(3_600),
            election_timeout: Duration::from_secs(36_000),
            ..Default::default()
        },
        compaction_sleep: Duration::from_millis(1),
        no_fsync: true,
        shards,
        ..Config::new(directory.join("data"))
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Reads a shard's mailbox on the calling thread until `enough` returns true.
fn read_mail(member: &Member, shard: usize, mut enough: impl FnMut(&mut Mail) -> bool) {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut mail = Mail::default();
    loop {
        if member.engine().mailboxes()[shard].take(&mut mail, &waker) {
            if enough(&mut mail) {
                return;
            }
            mail = Mail::default();
        } else {
            let slept = Instant::now();
            thread::park_timeout(TIMEOUT);
            assert!(slept.elapsed() < TIMEOUT, "shard {shard} waits for mail that does not come");
        }
    }
}

/// Each thread makes one request at a time and waits for its response. If an input or a response were left
/// unhandled, the thread would wait for ever.
#[test]
fn no_input_is_left_unhandled_and_no_response_is_lost() {
    const SHARDS: usize = 4;
    const ROUNDS: u64 = 2_000;
    let directory = tempfile::tempdir().unwrap();
    let (failures, mut failed) = unbounded_channel();
    let server = Server::start(config(directory.path(), SHARDS), failures).unwrap();
    let member = server.member();
    thread::scope(|scope| {
        for shard in 0..SHARDS {
            scope.spawn(move || {
                let mut number = RequestId::first(0, member.id());
                let mut put = 0;
                while put < ROUNDS {
                    number = RequestId::next(number);
                    let id = RequestId::new(number, shard);
                    // The thread that commits an entry applies some of them; others are too large for that.
                    let value = vec![0; if put % 3 == 0 { 20_000 } else { 0 }].into();
                    let request =
                        PutRequest { key: format!("k{shard}").into(), value, ..PutRequest::default() };
                    let data = api::raft_request::encode(id.0, &request).into();
                    let proposal = Proposal { id: id.0, kind: raft::EntryKind::Normal, data, only_in: None };
                    member.inbox().submit(&mut vec![proposal], Some(ReadId(id.0))).unwrap();
                    member.drive();
                    let mut answered = None;
                    let mut confirmed = None;
                    read_mail(member, shard, |mail| {
                        for (of, answer) in mail.results.drain(..) {
                            assert_eq!((of, answered), (id, None), "one answer to each request");
                            answered = Some(matches!(answer, ProposalResult::Applied(Ok(_), _)));
                        }
                        for (of, result) in mail.reads.drain(..) {
                            assert_eq!((of, confirmed), (id.0, None), "one end of each round");
                            confirmed = Some(result.is_ok());
                        }
                        answered.is_some() && confirmed.is_some()
                    });
                    // Before there is a leader both requests fail, which also counts as a response.
                    put += u64::from(answered == Some(true));
                }
            });
        }
    });
    assert_eq!(member.store().current_revision(), 1 + (SHARDS as u64 * ROUNDS) as i64);
    assert!(failed.try_recv().is_err());
    server.stop();
}

#[test]
fn a_panic_in_raft_ends_the_member_although_optional_work_catches_it() {
    let directory = tempfile::tempdir().unwrap();
    let (failures, mut failed) = unbounded_channel();
    let server = Server::start(config(directory.path(), 1), failures).unwrap();
    let member = server.member();
    // Another thread may be the one that runs the call.
    let caller = thread::current().id();
    let began = Instant::now();
    let duty = || {
        member.inbox().call(move |_| assert_ne!(thread::current().id(), caller));
        member.drive();
    };
    while member.panics.catch_now("a duty", duty).is_ok() {}
    while failed.is_empty() && began.elapsed() < TIMEOUT {
        thread::yield_now();
    }
    assert_eq!(failed.try_recv().unwrap().cause, "a thread panicked while running Raft");
    server.stop();
}
