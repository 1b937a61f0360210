//! The rules of a budget by example. `model` checks its properties under random demand.
#![allow(clippy::unwrap_used)]

mod model;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::{Budget, Class, Client, Connection, Mode, Overloaded, Permit, Resource, SMALL, StreamBuffer};

const MIB: usize = 1 << 20;

/// The mark is at 170 MiB, and each floor has 4 MiB.
const LIMIT: usize = 256 * MIB;

type Wait = BoxFuture<'static, Result<Permit, Overloaded>>;

fn client(user: &str) -> Client {
    Client { connection: Connection::new(String::new()), user: user.to_owned(), class: Class::Normal }
}

/// A budget with one thread for reads, in a process that uses so many MiB.
fn budget(mode: Mode, used: usize) -> Budget {
    let budget = Budget::new(mode, Some(LIMIT), 1);
    budget.measured(Some(LIMIT), Some(used * MIB));
    budget
}

fn reserve(budget: &Budget, resource: Resource, client: &Client, cost: usize, queued: usize) -> Wait {
    let budget = budget.clone();
    let client = client.clone();
    Box::pin(async move { budget.reserve(resource, &client, cost, queued).await })
}

/// Allocates 1 MiB again and again, until that would wait.
fn fill(budget: &Budget, resource: Resource, client: &Client) -> Vec<Permit> {
    let next = || budget.try_reserve(resource, client, MIB).map(|mut permit| (permit.settle(MIB), permit).1);
    std::iter::from_fn(next).take(1_000).collect()
}

#[test]
fn one_connection_may_use_all_free_memory_but_not_the_floors() {
    let budget = budget(Mode::Enforce, 32);
    let proxy = client("");
    let held = [Resource::Watchers, Resource::Calls, Resource::Parts].map(|one| fill(&budget, one, &proxy));
    assert_eq!(held.each_ref().map(Vec::len), [138, 4, 4]);
    assert!(budget.is_short() && budget.usage(Resource::Responses).withheld > 0);
    drop(held);
    assert!(!budget.is_short() && budget.usage(Resource::Responses).used == 0);
}

#[test]
fn small_requests_and_renewals_are_served_while_memory_is_short() {
    let budget = budget(Mode::Enforce, 200);
    let heavy = client("");
    let _held = [Resource::Watchers, Resource::Parts].map(|one| fill(&budget, one, &heavy));
    let stream = |client: &Client| StreamBuffer::new(&budget, Some(&client.connection));
    assert!(stream(&heavy).with_stream().is_err() && stream(&client("")).with_stream().is_ok());
    assert!(stream(&heavy).with_priority().with_stream().is_ok());

    let modest = client("");
    let mut parts = [(); 3].map(|()| reserve(&budget, Resource::Parts, &modest, SMALL, 0));
    let [first, _second, third] = parts.each_mut().map(|part| part.now_or_never());
    assert!(third.is_none());
    drop(first);
    assert!((&mut parts[2]).now_or_never().is_some(), "it waits only for its own connection");

    budget.measured(Some(LIMIT), Some(230 * MIB));
    assert!(stream(&client("")).with_stream().is_err(), "close to the limit there is no allowance");
    assert!(stream(&heavy).with_priority().with_stream().is_ok());
}

#[test]
fn critical_memory_still_admits_one_short_call_per_connection() {
    let budget = budget(Mode::Enforce, 230);
    let heavy = client("");
    let modest = client("");
    let _held = fill(&budget, Resource::Calls, &heavy);
    let call = |client| budget.charge(Resource::Calls, client, 5_000);
    let first = call(&modest);
    assert!(first.is_ok() && call(&modest).is_err() && call(&heavy).is_err());
    drop(first);
    assert!(call(&modest).is_ok());
}

#[test]
fn a_call_that_would_fit_does_not_overtake_one_that_waits() {
    let budget = budget(Mode::Enforce, 32);
    let _above_the_floor = budget.try_reserve(Resource::Parts, &client(""), 9 * MIB).map(|mut permit| {
        permit.settle(9 * MIB);
        permit
    });
    budget.measured(Some(LIMIT), Some(160 * MIB));
    let small_fits = || budget.try_reserve(Resource::Parts, &client(""), MIB).is_some();
    assert!(small_fits());
    let mut large = reserve(&budget, Resource::Parts, &client(""), 16 * MIB, 0);
    assert!((&mut large).now_or_never().is_none());
    assert!(!small_fits());
    budget.measured(Some(LIMIT), Some(32 * MIB));
    assert!(large.now_or_never().is_some_and(|permit| permit.is_ok()) && small_fits());
}

#[test]
fn connections_with_slow_links_leave_room_for_others() {
    for (resource, count) in
        [Resource::Requests, Resource::Parts].into_iter().flat_map(|one| [(one, 1), (one, 20)])
    {
        let budget = budget(Mode::Enforce, 32);
        let slow = (0..count).map(|_| client("")).collect::<Vec<_>>();
        // An upload has not arrived, and a response is not read.
        let mut held = Vec::new();
        for client in &slow {
            held.extend(match resource {
                Resource::Parts => fill(&budget, resource, client),
                _ => std::iter::from_fn(|| budget.try_reserve(resource, client, MIB)).collect(),
            });
        }
        let mut next: Vec<_> = slow.iter().map(|client| reserve(&budget, resource, client, MIB, 0)).collect();
        assert!(held.len() > 10 && next.iter_mut().all(|wait| wait.now_or_never().is_none()));
        let other = reserve(&budget, resource, &client(""), 5 * MIB, 0).now_or_never();
        assert!(other.is_some_and(|permit| permit.is_ok()), "{resource:?} on {count} connections");
        drop(held);
        assert!(
            next.iter_mut().all(|wait| wait.now_or_never().is_some()),
            "{resource:?} on {count} connections"
        );
    }
}

#[test]
fn a_stream_reserves_memory_for_its_longest_message() {
    let budget = budget(Mode::Enforce, 158);
    let used = || budget.usage(Resource::Watchers).used;
    let mut buffer = StreamBuffer::new(&budget, None);
    assert_eq!(
        [1_000, 4 * MIB, 1_000].map(|message| buffer.fit(message).map(|()| used())),
        [0, 8 * MIB, 8 * MIB].map(Ok)
    );
    assert_eq!(buffer.fit(8 * MIB), Err(Overloaded));
    drop(buffer);
    assert_eq!(used(), 0);
}

/// Keeps three requests of each client waiting, and returns the cost that each was served.
fn served(clients: &[(Client, usize)]) -> Vec<usize> {
    let budget = budget(Mode::Enforce, 0);
    let ask = |at: usize| {
        let mut wait = reserve(&budget, Resource::Reads, &clients[at].0, clients[at].1, 0);
        assert!((&mut wait).now_or_never().is_none());
        (at, wait)
    };
    let mut running = budget.try_reserve(Resource::Reads, &client(""), 1).unwrap();
    let mut waits: Vec<_> = (0..3 * clients.len()).map(|at| ask(at % clients.len())).collect();
    let mut served = vec![0; clients.len()];
    for _ in 0..3_000 {
        drop(running);
        let mut polled = waits.iter_mut().enumerate();
        let (place, next) =
            polled.find_map(|(place, (_, wait))| Some((place, wait.now_or_never()?))).unwrap();
        running = next.unwrap();
        let at = waits[place].0;
        served[at] += clients[at].1;
        waits[place] = ask(at);
    }
    served
}

#[test]
fn turns_are_shared_by_user_then_by_connection_and_weighted_by_cost() {
    let is_near = |a: usize, b: usize| a.abs_diff(b) * 20 < b;
    let by_cost = served(&[(client("a"), 1), (client("b"), 10)]);
    assert!(is_near(by_cost[0], by_cost[1]), "{by_cost:?}");
    let by_user = served(&[(client("a"), 1), (client("b"), 1), (client("b"), 1), (client("b"), 1)]);
    assert!(by_user[1..].iter().all(|&share| is_near(3 * share, by_user[0])), "{by_user:?}");
    let by_class = served(&[(client("a"), 1), (Client { class: Class::Priority, ..client("b") }, 1)]);
    assert!(is_near(3 * by_class[0], by_class[1]), "{by_class:?}");
}

#[test]
fn report_mode_counts_delays_and_off_mode_counts_nothing() {
    let report = budget(Mode::Report, 32);
    let off = budget(Mode::Off, 32);
    let _held = [&report, &off].map(|budget| fill(budget, Resource::Responses, &client("")));
    let usage = report.usage(Resource::Responses);
    assert_eq!((usage.used, usage.delayed), (1_000 * MIB, 1_000 - 111));
    assert_eq!(off.usage(Resource::Responses).used, 0);
}

/// A request for a turn that has been polled once, and its permit if it did not wait.
fn turn(budget: &Budget, resource: Resource, client: &Client, cost: usize) -> Result<Permit, Wait> {
    let budget = budget.clone();
    let client = client.clone();
    let mut wait: Wait = Box::pin(async move { budget.reserve(resource, &client, cost, 0).await });
    (&mut wait).now_or_never().map(Result::unwrap).ok_or(wait)
}

#[test]
fn a_cheap_turn_does_not_wait_for_a_round_of_expensive_ones() {
    let budget = budget(Mode::Enforce, 0);
    let read = |cost| turn(&budget, Resource::Reads, &client(""), cost);
    let running = read(1_000_000).ok().unwrap();
    let _expensive: Vec<_> = (0..20).map(|_| read(1_000_000)).collect();
    let cheap = read(3_000).err().unwrap();
    drop(running);
    assert!(cheap.now_or_never().is_some());
}

#[test]
fn writes_are_admitted_by_key_count_and_the_longest_run_alone() {
    let budget = budget(Mode::Enforce, 0);
    let many = client("");
    let write = |client: &Client, keys| turn(&budget, Resource::Writes, client, keys);
    let short: Vec<Permit> = std::iter::from_fn(|| write(&many, 10_000).ok()).take(100).collect();
    assert_eq!(short.len(), 20);
    let long = write(&client(""), 5_000_000).err().unwrap();
    drop(short);
    let long = long.now_or_never().unwrap();
    let next = write(&client(""), 2_000).err().unwrap();
    drop(long);
    assert!(next.now_or_never().is_some());
}

#[test]
fn paced_work_lets_the_thread_poll_and_other_connections_go_first() {
    let budget = budget(Mode::Enforce, 0);
    let heavy = client("");
    let done = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = || done.load(std::sync::atomic::Ordering::Relaxed);
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        for _ in 0..1_000 {
            let budget = budget.clone();
            let heavy = heavy.clone();
            let done = done.clone();
            tokio::spawn(async move {
                budget.pace(&heavy, 2_000).await;
                done.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            });
        }
        while count() < 1_000 {
            let before = count();
            budget.pace(&client(""), 2_000).await;
            tokio::task::yield_now().await;
            assert!(count() - before <= 30, "{} between two polls", count() - before);
        }
    });
}

#[test]
fn requests_that_need_more_memory_do_not_wait_for_each_other() {
    let budget = budget(Mode::Enforce, 200);
    let clients = [(); 4].map(|()| client(""));
    let received = clients
        .each_ref()
        .map(|client| (client, budget.try_reserve(Resource::Requests, client, MIB).unwrap()));
    let enlarge = |(client, permit)| Box::pin(budget.enlarge_request(client, permit, MIB, 22 * MIB));
    let mut waits = Vec::from(received.map(enlarge));
    for _ in 0..20 {
        waits.retain_mut(|wait| wait.now_or_never().map(Result::unwrap).is_none());
    }
    assert!(waits.is_empty());
}

#[test]
fn a_container_sees_the_limit_of_a_hidden_parent_group() {
    let limit = crate::system_limit(|path| {
        let text = match path.to_str()? {
            "/proc/self/cgroup" => "4:memory:/tasks/one/app\n",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "9223372036854771712\n",
            "/sys/fs/cgroup/memory/memory.stat" => {
                "rss 1\nhierarchical_memory_limit 6000\nhierarchical_memsw_limit 9000\n"
            }
            _ => return None,
        };
        Some(text.to_owned())
    });
    assert_eq!(limit, Some(6_000));
}

#[test]
fn waiting_requests_that_arrive_late_leave_half_of_the_margin() {
    let limit = 384 << 20;
    let budget = Budget::new(Mode::Enforce, Some(limit), 2);
    let connection = Connection::new(String::new());
    let client = Client { connection, user: String::new(), class: Class::Normal };
    let window = budget.stream_window();
    let mut places = Vec::new();
    for arrived in 0..500 {
        budget.measured(Some(limit), Some(limit / 4 + arrived * window));
        places.push(budget.charge(Resource::Queue, &client, window + crate::CALL_BYTES));
    }
    assert!(places.iter().all(Result::is_ok), "one client may send 500 large requests at once");
    // None of them has arrived, and other calls have filled the process.
    budget.measured(Some(limit), Some(budget.mark().midpoint(limit) - 500 * window));
    assert!(budget.is_short());
}

#[test]
fn a_small_limit_has_fewer_threads_for_the_disk() {
    for (limit, threads) in [(Some(16 << 20), 4), (Some(128 << 20), 8), (Some(512 << 20), 32), (None, 32)] {
        let budget = Budget::new(Mode::Enforce, limit, 2);
        assert_eq!(budget.usage(Resource::DiskReads).capacity, threads);
        let reads = Vec::from_iter((0..threads).map(|_| budget.count_disk_read()));
        assert!(!budget.is_disk_busy());
        let waiting = budget.count_disk_read();
        assert!(budget.is_disk_busy());
        drop((reads, waiting));
        assert!(!budget.is_disk_busy());
    }
}
