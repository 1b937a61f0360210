//! A run with a small database, in which clients reach each limit in turn, through any member: the quota of a
//! tenant, its write rate, its share of old versions, the room for kept history, and the quota of the
//! database.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use api::cairnpb::ChangeTenantRequest;
use api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use api::key_range::prefix_end;
use api::{Error as Etcd, Method};
use apply::Rejection;
use bytes::Bytes;
use clock::Clock;
use service::{Error, kv};

use super::checks::{Checked, Violation, ensure};
use super::event::Event;
use super::member::Member;
use super::plan::{Fault, MILLISECOND, Plan, SECOND, Time};
use super::request_handler::admit_root;
use super::sim_thread::Thread;
use super::world::World;

/// The quotas of the database and of each tenant.
const CAPACITY: u64 = 400_000;
const QUOTA: usize = 30_000;

/// The sizes of an object and of a Lease.
const LARGE: usize = 4_000;
const SMALL: usize = 100;

/// Bytes per second.
const WRITE_RATE: usize = 2_000;

/// A client repeats a request that has no response after this time.
const PATIENCE: Time = 10 * SECOND;

#[derive(Clone, Debug)]
enum Step {
    /// Sets the tenant with this name and write rate.
    SetTenant(&'static str, usize),
    Put(String, usize),
    /// A put that waits for the write rate, while a second one arrives so much later. The outcome is that of
    /// the first.
    Race(Duration),
    DeletePrefix(&'static str),
    Compact(i64),
}

fn put(key: &str, size: usize) -> Step {
    Step::Put(key.to_owned(), size)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    NoSpace,
    TooFast,
    Unknown,
}

pub(crate) fn run(seed: u64) -> Checked {
    let plan = Plan {
        clients: 0,
        quota: Some(CAPACITY.cast_signed()),
        flush_age: SECOND,
        segment_bytes: 64 << 10,
        fault_interval: 5 * SECOND,
        faults: vec![Fault::Delay, Fault::Partition, Fault::ProcessKill, Fault::PowerLoss, Fault::Pause],
        ..Plan::quiet(seed, [1, 3, 3, 5][(seed % 4) as usize])
    };
    let mut client = Client(World::with_plan(plan, seed));
    client.0.begin();
    client.0.until(SECOND)?;
    client.wait_until("history is kept", |member| member.shared().cluster.get().tenancy.is_on())?;
    client.fill_a_tenant()?;
    client.exceed_a_write_rate()?;
    client.update_in_a_loop()?;
    client.make_room()?;
    client.fill_the_database()?;
    client.0.verifier().check_final_state()
}

fn used_percent(member: &Member) -> u64 {
    member.engine.backend().size_in_use() * 100 / CAPACITY
}

fn has_alarm(member: &Member) -> bool {
    member.shared().alarms.get().no_space()
}

struct Client(World);

impl Client {
    fn fill_a_tenant(&mut self) -> Checked {
        self.must(&Step::SetTenant("quiet", 0))?;
        let accepted = self.until_full(|number| put(&format!("quiet/{number}"), LARGE))?;
        ensure!(accepted == QUOTA / LARGE, "a tenant gets {accepted} objects");
        self.must(&put("quiet/0", LARGE + SMALL))?;
        self.must(&Step::DeletePrefix("quiet/"))?;
        self.must(&put("quiet/new", LARGE))
    }

    fn exceed_a_write_rate(&mut self) -> Checked {
        self.must(&Step::SetTenant("loud", WRITE_RATE))?;
        let began = self.0.env.now();
        let mut written = 0;
        for _ in 0..30 {
            if self.send(&put("loud/state", LARGE))? == Outcome::Done {
                written += LARGE;
            }
        }
        let seconds = ((self.0.env.now() - began) / SECOND) as usize;
        // A member does not count the writes before its first one, so the burst is longer than ten seconds.
        let allowed = seconds * WRITE_RATE..=(seconds + 45) * WRITE_RATE;
        ensure!(allowed.contains(&written), "a tenant writes {written} bytes in {seconds} s");
        // Kept history waives the wait for space, which must not change the order.
        self.must(&Step::Compact(self.0.env.checks.revision() - 25))?;
        for (rate, lag) in (WRITE_RATE + 1..).zip([510, 525, 540]) {
            // With a new rate, each member begins with a whole burst.
            self.must(&Step::SetTenant("loud", rate))?;
            self.must(&Step::Race(Duration::from_millis(lag)))?;
        }
        self.must(&Step::SetTenant("loud", 0))
    }

    /// Faults happen meanwhile.
    fn update_in_a_loop(&mut self) -> Checked {
        self.must(&Step::Compact(self.0.env.checks.revision() - 20))?;
        self.0.env.queue.after(SECOND, Event::Fault);
        self.until_full(|_| put("loud/state", LARGE))?;
        self.0.faults().end();
        self.0.run_for(PATIENCE)?;
        self.until_full(|_| put("loud/state", LARGE))?;
        for member in self.members() {
            let used = used_percent(member);
            ensure!((80..90).contains(&used) && !has_alarm(member), "an update loop ends at {used}%");
        }
        for step in [put("quiet/new", LARGE), put("loud/lease", SMALL), Step::DeletePrefix("loud/lease")] {
            let began = self.0.env.now();
            self.must(&step)?;
            ensure!(self.0.env.now() - began < SECOND, "{step:?} is slowed");
        }
        Ok(())
    }

    fn make_room(&mut self) -> Checked {
        let floor = self.0.env.checks.revision();
        self.must(&Step::Compact(floor))?;
        self.wait_until("kept history makes room", |member| used_percent(member) < 70)?;
        self.0.run_for(PATIENCE)?;
        ensure!(self.0.env.checks.compacted < floor, "a shortage has removed all of the history");
        self.must(&put("loud/state", LARGE))
    }

    fn fill_the_database(&mut self) -> Checked {
        self.until_full(|number| put(&format!("other/{number}"), LARGE))?;
        self.wait_until("the alarm is raised", has_alarm)?;
        let floors = self.0.env.checks.floors.current();
        ensure!(floors.compacted == floors.highest(), "the alarm is raised beside kept history: {floors:?}");
        ensure!(self.send(&put("quiet/new", SMALL))? == Outcome::NoSpace, "a write passes the alarm");
        self.must(&Step::DeletePrefix("other/"))?;
        self.must(&Step::Compact(self.0.env.checks.revision()))?;
        self.wait_until("the alarm is cleared", |member| !has_alarm(member))?;
        self.must(&put("quiet/new", LARGE))
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        self.0.slots.iter().filter_map(|slot| slot.member())
    }

    /// Waits until something holds for all members that run.
    fn wait_until(&mut self, what: &str, holds: impl Fn(&Member) -> bool) -> Checked {
        let deadline = self.0.env.now() + 300 * SECOND;
        while !self.members().all(&holds) {
            ensure!(self.0.env.now() < deadline, "it never happens that {what}{}", self.0.describe_members());
            self.0.run_for(SECOND)?;
        }
        Ok(())
    }

    /// Returns how many steps are accepted before one is refused for lack of space.
    fn until_full(&mut self, step: impl Fn(usize) -> Step) -> Result<usize, Violation> {
        for number in 0..300 {
            if self.send(&step(number))? == Outcome::NoSpace {
                return Ok(number);
            }
            let pause = self.0.env.random.below(400 * MILLISECOND);
            self.0.run_for(pause)?;
        }
        Err(Violation(format!("{:?} is never refused", step(0))))
    }

    fn must(&mut self, step: &Step) -> Checked {
        let outcome = self.send(step)?;
        ensure!(outcome == Outcome::Done, "{step:?} ends with {outcome:?}");
        Ok(())
    }

    /// Sends a request to random members until its outcome is known.
    fn send(&mut self, step: &Step) -> Result<Outcome, Violation> {
        for _ in 0..50 {
            let outcome = Rc::new(RefCell::new(None));
            let sent = step.clone();
            let response = Rc::clone(&outcome);
            self.0.run_at_any_member(async move |thread| {
                let outcome = match perform(thread, sent).await {
                    Ok(()) => Outcome::Done,
                    Err(Error::Etcd(Etcd::NoSpace) | Error::Rejected(Rejection::NoSpace)) => Outcome::NoSpace,
                    Err(Error::Etcd(Etcd::RequestTooManyRequests)) => Outcome::TooFast,
                    Err(_) => Outcome::Unknown,
                };
                response.replace(Some(outcome));
            });
            let deadline = self.0.env.now() + PATIENCE;
            while outcome.borrow().is_none() && self.0.env.now() < deadline {
                self.0.run_for(10 * MILLISECOND)?;
            }
            if let Some(known) = outcome.take().filter(|outcome| *outcome != Outcome::Unknown) {
                return Ok(known);
            }
        }
        Err(Violation(format!("{step:?} gets no response{}", self.0.describe_members())))
    }
}

async fn perform(thread: &Thread<'_>, step: Step) -> Result<(), Error> {
    // The limits are exact only at a member that knows the previous step.
    thread.linearize().await?;
    match step {
        Step::SetTenant(name, write_rate) => {
            let request = ChangeTenantRequest {
                name: name.to_owned(),
                prefix: Some(format!("{name}/").into()),
                quota: Some(QUOTA as i64),
                write_rate: Some(write_rate as i64),
                ..ChangeTenantRequest::default()
            };
            controllers::tenants::change(thread, request).await.map_err(|_| Error::Interrupted)
        }
        Step::Put(key, size) => {
            let request =
                PutRequest { key: key.into(), value: vec![b'x'; size].into(), ..PutRequest::default() };
            kv::put(thread, &admit_root(thread, Method::Put).await?, request).await.map(drop)
        }
        Step::Race(lag) => {
            let write = |seconds| Box::pin(perform(thread, put("loud/state", seconds * WRITE_RATE)));
            // The next put waits for a second, and is refused if it is overtaken.
            write(11).await?;
            let later = async {
                Clock::sleep(thread, lag).await;
                write(2).await
            };
            futures_util::future::join(write(2), later).await.0
        }
        Step::DeletePrefix(prefix) => {
            let key = Bytes::from(prefix);
            let request = DeleteRangeRequest { range_end: prefix_end(&key), key, prev_kv: false };
            kv::delete_range(thread, &admit_root(thread, Method::DeleteRange).await?, request).await.map(drop)
        }
        Step::Compact(revision) => {
            let request = CompactionRequest { revision, physical: false };
            kv::compact(thread, &admit_root(thread, Method::Compact).await?, request).await.map(drop)
        }
    }
}
