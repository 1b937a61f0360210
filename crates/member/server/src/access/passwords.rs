//! Hashes passwords with bcrypt, which is slow on purpose. The hashing has its own threads and a bounded
//! queue, so that a client that guesses passwords cannot keep the member busy.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use bcrypt::Version;
use engine::Error;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::verified::VerifiedPasswords;
use crate::spawn;

/// The most passwords that may wait for a thread. Beyond that, the connection with the most waiting passwords
/// loses one.
const MAX_WAITING: usize = 1_024;

/// The queue length from which jobs no longer run in their order of arrival. The connections with the fewest
/// jobs then go first. Among their jobs the newest runs, because the oldest jobs are close to their
/// deadlines, and their clients would give up before the result. Every `OLDEST_EVERY` jobs the oldest one
/// runs anyway, so that no job waits forever.
const CROWDED_QUEUE: usize = 8;
/// A crowded queue runs its oldest job once in this many jobs.
const OLDEST_EVERY: usize = 16;

/// The valid costs of bcrypt.
const VALID_COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// etcd's default for `--bcrypt-cost`, also used for invalid values.
pub(crate) const DEFAULT_COST: u32 = 10;

/// The length in bytes of the longest password. bcrypt ignores any further bytes.
pub(super) const LONGEST: usize = 72;

/// One hashing job. It returns false if it did nothing, because its client has canceled the request.
type Job = Box<dyn FnOnce() -> bool + Send>;

/// The connection of a job, if it is known.
type Client = Option<SocketAddr>;

/// The threads that hash. They start with the first password.
pub(crate) struct Passwords {
    cost: u32,
    threads: usize,
    shared: Arc<Queue>,
    verified: VerifiedPasswords,
}

#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    wake: Condvar,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<(Client, Job)>,
    /// The number of queued jobs of each client.
    counts: BTreeMap<Client, usize>,
    /// The number of completed jobs.
    completed: usize,
    /// The number of threads that were started.
    running: usize,
    /// The number of threads that wait for a job.
    idle: usize,
    closed: bool,
}

impl QueueState {
    /// Queues a job. If the queue is full, drops the oldest job of the client with the most jobs, or refuses
    /// the new job if its own client has the most.
    fn add(&mut self, client: Client, job: Job) -> Result<(), Error> {
        if self.jobs.len() >= MAX_WAITING {
            let most = self.counts.values().copied().max().unwrap_or(0);
            if self.counts.get(&client).map_or(1, |own| own + 1) >= most {
                return Err(Error::TooManyRequests);
            }
            let heaviest = self.jobs.iter().position(|(other, _)| self.counts[other] == most);
            drop(heaviest.and_then(|at| self.remove(at)));
        }
        *self.counts.entry(client).or_default() += 1;
        self.jobs.push_back((client, job));
        Ok(())
    }

    fn take_next(&mut self) -> Option<Job> {
        if self.jobs.len() < CROWDED_QUEUE || self.completed.is_multiple_of(OLDEST_EVERY) {
            return self.remove(0);
        }
        let fewest = self.counts.values().copied().min()?;
        let newest_of_lightest = self.jobs.iter().rposition(|(client, _)| self.counts[client] == fewest)?;
        self.remove(newest_of_lightest)
    }

    fn remove(&mut self, at: usize) -> Option<Job> {
        let (client, job) = self.jobs.remove(at)?;
        match self.counts.get_mut(&client) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.counts.remove(&client),
        }
        Some(job)
    }

    fn clear(&mut self) {
        self.jobs.clear();
        self.counts.clear();
    }
}

impl Passwords {
    /// Creates a pool that gives new hashes the bcrypt cost `cost`.
    pub(crate) fn new(cost: u32) -> Self {
        let cost = if VALID_COSTS.contains(&cost) { cost } else { DEFAULT_COST };
        let threads = admission::Machine::detect().password_threads();
        Self { cost, threads, shared: Arc::default(), verified: VerifiedPasswords::default() }
    }

    /// Hashes a password with a fresh salt. Returns `current` instead if that is already a hash of this
    /// password, with the configured cost.
    pub(crate) async fn hash(
        &self,
        password: String,
        current: Option<String>,
    ) -> Result<String, service::Error> {
        if password.len() > LONGEST {
            return Err(service::Error::PasswordTooLong);
        }
        let cost = self.cost;
        let hashed = self.run(None, move || {
            if let Some(hash) = current
                && cost_of(&hash) == Some(cost)
                && bcrypt::verify(&password, &hash).unwrap_or(false)
            {
                return Some(hash);
            }
            let mut salt = [0; 16];
            getrandom::fill(&mut salt).ok()?;
            let parts = bcrypt::hash_with_salt(password, cost, salt).ok()?;
            Some(parts.format_for_version(Version::TwoA))
        });
        // Besides a full queue, only the system's random number generator can fail.
        Ok(hashed.await?.ok_or(Error::Stopped)?)
    }

    /// Returns true if `password` matches `hash`, and false if it does not or there is no hash. `on_wrong` is
    /// called if the result is false. So that the duration reveals nothing, every comparison lasts as long as
    /// one with the highest bcrypt cost in use. That cost is the higher of the configured cost and
    /// `costliest`, the highest cost among the stored hashes.
    ///
    /// A password that has matched before is not hashed again, but it waits for its turn. If it were accepted
    /// at once, any wait would reveal a wrong guess. A client could then cancel each such login, and guess
    /// without waiting for bcrypt.
    pub(crate) async fn verify(
        &self,
        client: Client,
        password: String,
        hash: Option<String>,
        costliest: u32,
        on_wrong: impl FnOnce() + Send + 'static,
    ) -> Result<bool, Error> {
        let ceiling = self.cost.max(costliest);
        let verified = hash.as_deref().map(|hash| self.verified.of(hash)).unwrap_or_default();
        self.run(client, move || {
            let matches = |hash: &str| bcrypt::verify(&password, hash).unwrap_or(false);
            let is_right = verified.check(&password, || compare(hash.as_deref(), ceiling, matches));
            if !is_right {
                on_wrong();
            }
            is_right
        })
        .await
    }

    /// Forgets the verified passwords of users that were deleted or have a new one.
    pub(crate) fn forget_changed(&self, auth: &auth::Auth) {
        auth.read(|store| self.verified.retain(store.password_hashes()));
    }

    async fn run<T: Send + 'static>(
        &self,
        client: Client,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        self.post(
            client,
            Box::new(move || {
                let is_wanted = !sender.is_closed();
                if is_wanted {
                    let _ = sender.send(work());
                }
                is_wanted
            }),
        )?;
        // An error means that the job was dropped in favor of another client's job, or no thread could be
        // started for it.
        receiver.await.map_err(|_| Error::TooManyRequests)
    }

    fn post(&self, client: Client, job: Job) -> Result<(), Error> {
        let mut state = self.shared.state.lock();
        state.add(client, job)?;
        if state.idle > 0 || state.running == self.threads {
            drop(state);
            self.shared.wake.notify_one();
            return Ok(());
        }
        state.running += 1;
        drop(state);
        let shared = Arc::clone(&self.shared);
        let spawned = spawn::thread("password", move || shared.work());
        if spawned.is_err() {
            let mut state = self.shared.state.lock();
            state.running -= 1;
            if state.running == 0 {
                // No thread is left for these jobs.
                state.clear();
            }
        }
        Ok(())
    }
}

/// The bcrypt cost of a hash, or None if the text is not a valid hash.
pub(crate) fn cost_of(hash: &str) -> Option<u32> {
    let cost = hash.parse::<bcrypt::HashParts>().ok()?.get_cost();
    VALID_COSTS.contains(&cost).then_some(cost)
}

/// A hash that no password matches. Verifying it lasts as long as verifying a real hash of this cost.
fn dummy_hash(cost: u32) -> String {
    format!("$2a${cost:02}${}{}", ".".repeat(22), ".".repeat(31))
}

/// Compares a password with a hash, and always spends the rounds of a hash of cost `ceiling`, even if the
/// hash is cheaper or missing. A hash of cost `n` needs 2ⁿ rounds, so one dummy hash for each cost in
/// `n..ceiling` makes up the difference.
fn compare(hash: Option<&str>, ceiling: u32, mut matches_hash: impl FnMut(&str) -> bool) -> bool {
    match hash.and_then(|hash| Some((hash, cost_of(hash)?))) {
        Some((hash, cost)) => {
            let is_right = matches_hash(hash);
            (cost..ceiling).for_each(|cost| _ = matches_hash(&dummy_hash(cost)));
            is_right
        }
        None => {
            matches_hash(&dummy_hash(ceiling));
            false
        }
    }
}

impl Queue {
    fn work(&self) {
        let mut state = self.state.lock();
        loop {
            if let Some(job) = state.take_next() {
                drop(state);
                let was_done = job();
                state = self.state.lock();
                state.completed += usize::from(was_done);
            } else if state.closed {
                return;
            } else {
                state.idle += 1;
                self.wake.wait(&mut state);
                state.idle -= 1;
            }
        }
    }
}

impl Drop for Passwords {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.closed = true;
        state.clear();
        drop(state);
        self.shared.wake.notify_all();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn wait<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    #[test]
    fn a_wrong_password_is_reported_even_after_a_cancellation() {
        let passwords = Passwords::new(4);
        let (report, reported) = std::sync::mpsc::channel();
        let login =
            std::pin::pin!(passwords.verify(None, "guess".into(), None, 4, move || report.send(()).unwrap()));
        let _ = login.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
        reported.recv().unwrap();
    }

    #[test]
    fn only_the_right_password_matches_its_hash() {
        let passwords = Passwords::new(4);
        let hash = wait(passwords.hash("secret".into(), None)).unwrap();
        assert!(hash.starts_with("$2a$04$"), "the form that Go's library writes: {hash}");
        assert_eq!(hash.len(), 60);
        assert_ne!(hash, wait(passwords.hash("secret".into(), None)).unwrap(), "a salt of its own");
        for (password, hash, is_right) in [
            ("secret", Some(hash.clone()), true),
            ("secret ", Some(hash), false),
            ("secret", None, false),
            ("", None, false),
            ("secret", Some(String::new()), false),
            // Written by etcd 3.5.1, of cost 4.
            ("", Some("$2a$04$..CmCwVQ5bk9nRFKPjUjIe".to_owned()), false),
        ] {
            assert_eq!(
                wait(passwords.verify(None, password.into(), hash.clone(), 5, || ())),
                Ok(is_right),
                "{hash:?}"
            );
        }
    }

    #[test]
    fn a_hash_is_kept_for_the_same_password_and_cost() {
        let old = wait(Passwords::new(4).hash("secret".into(), None)).unwrap();
        for (password, cost, is_kept) in [("secret", 4, true), ("Secret", 4, false), ("secret", 5, false)] {
            let new = wait(Passwords::new(cost).hash(password.into(), Some(old.clone()))).unwrap();
            assert_eq!(new == old, is_kept, "{password} {cost}");
        }
    }

    #[test]
    fn a_verified_password_needs_no_hashing_but_needs_its_turn() {
        let passwords = Passwords::new(4);
        // bcrypt would reject this hash, so only the cached digest can accept the password.
        let hash = dummy_hash(4);
        passwords.verified.of(&hash).check("secret", || true);
        let log_in = || wait(passwords.verify(None, "secret".into(), Some(hash.clone()), 4, || ()));
        while passwords.shared.state.lock().add(None, Box::new(|| false)).is_ok() {}
        assert_eq!(log_in(), Err(Error::TooManyRequests));
        passwords.shared.state.lock().clear();
        assert_eq!(log_in(), Ok(true));
    }

    #[test]
    fn the_dummy_hash_costs_as_much_as_a_real_one() {
        for cost in [4, 7] {
            assert_eq!(cost_of(&dummy_hash(cost)), Some(cost));
            assert!(!bcrypt::verify("secret", &dummy_hash(cost)).unwrap());
        }
        assert_eq!(Passwords::new(3).cost, DEFAULT_COST);
        assert_eq!(Passwords::new(32).cost, DEFAULT_COST);
    }

    /// The test counts rounds instead of measuring time. Users with a hash of any cost, users with an invalid
    /// hash, and unknown users all cost the same.
    #[test]
    fn every_check_costs_as_much_as_the_most_expensive_hash() {
        let rounds = |hash: Option<&str>, ceiling: u32| {
            let mut rounds = 0_u64;
            compare(hash, ceiling, |hash| {
                rounds += 1 << cost_of(hash).unwrap();
                false
            });
            rounds
        };
        for ceiling in [4, 10, 12, 31] {
            let whole = 1 << ceiling;
            for cost in 4..=ceiling {
                assert_eq!(rounds(Some(&dummy_hash(cost)), ceiling), whole, "of cost {cost}");
            }
            for hash in [None, Some(""), Some("$2a$04$..CmCwVQ5bk9nRFKPjUjIe"), Some("$2a$99$x")] {
                assert_eq!(rounds(hash, ceiling), whole, "{hash:?}");
            }
        }
        let hash = wait(Passwords::new(4).hash("secret".into(), None)).unwrap();
        assert!(compare(Some(&hash), 6, |hash| bcrypt::verify("secret", hash).unwrap()));
    }

    #[test]
    fn a_password_longer_than_bcrypt_reads_is_refused() {
        let passwords = Passwords::new(4);
        assert!(wait(passwords.hash("p".repeat(72), None)).is_ok());
        let refusal = wait(passwords.hash("p".repeat(73), None)).unwrap_err();
        assert_eq!(refusal.to_string(), "bcrypt: password length exceeds 72 bytes");
    }

    #[test]
    fn a_long_queue_runs_newest_first_without_starving_the_oldest() {
        let shared = Queue::default();
        let order = Arc::new(Mutex::new(Vec::new()));
        for number in 0..CROWDED_QUEUE + 5 {
            let order = Arc::clone(&order);
            let job = Box::new(move || {
                order.lock().push(number);
                true
            });
            shared.state.lock().add(None, job).unwrap();
        }
        shared.state.lock().closed = true;
        shared.work();
        assert_eq!(*order.lock(), [0, 12, 11, 10, 9, 8, 1, 2, 3, 4, 5, 6, 7]);
    }

    #[test]
    fn a_light_client_precedes_one_that_fills_the_queue() {
        let mut state = QueueState { completed: 1, ..QueueState::default() };
        let modest = "127.0.0.1:1".parse().ok();
        while state.add(None, Box::new(|| false)).is_ok() {}
        state.add(modest, Box::new(|| true)).unwrap();
        state.remove(0);
        state.add(None, Box::new(|| false)).unwrap();
        assert_eq!(state.jobs.len(), MAX_WAITING);
        assert!(state.take_next().unwrap()());
    }

    #[test]
    fn the_queue_of_passwords_is_bounded() {
        let passwords = Passwords::new(4);
        let (hold, held) = std::sync::mpsc::channel::<()>();
        let held = Arc::new(Mutex::new(held));
        let mut refused = 0;
        for _ in 0..MAX_WAITING + 2 * passwords.threads {
            let held = Arc::clone(&held);
            let post = passwords.post(None, Box::new(move || held.lock().recv().is_ok()));
            refused += usize::from(post == Err(Error::TooManyRequests));
        }
        // Passwords that are being hashed do not count. Their number depends on the threads.
        assert!((passwords.threads..=2 * passwords.threads).contains(&refused), "{refused} refused");
        drop(hold);
    }
}
