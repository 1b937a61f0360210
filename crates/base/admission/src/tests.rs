//! The rules of a budget, by example and under random demand.
#![allow(clippy::unwrap_used)]

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::{Budget, Class, Client, Connection, Mode, Overloaded, Permit, Resource, SMALL, StreamBuffer};

const MIB: usize = 1 << 20;

type Wait = BoxFuture<'static, Result<Permit, Overloaded>>;

fn client(user: &str) -> Client {
    Client { connection: Connection::new(String::new()), user: user.to_owned(), class: Class::Normal }
}

/// A budget with 64 MiB for responses, of which 56 are for all classes, and one thread for reads.
fn budget(mode: Mode) -> Budget {
    Budget::new(mode, 128 * MIB, 1)
}

fn reserve(budget: &Budget, client: &Client, bytes: usize, queued: usize) -> Wait {
    let (budget, client) = (budget.clone(), client.clone());
    Box::pin(async move { budget.reserve(Resource::Responses, &client, bytes, queued).await })
}

/// Reserves 1 MiB again and again, until that would wait.
fn fill(budget: &Budget, client: &Client) -> Vec<Permit> {
    std::iter::from_fn(|| reserve(budget, client, MIB, 0).now_or_never()?.ok()).take(1_000).collect()
}

#[test]
fn a_connection_leaves_as_much_free_as_it_holds() {
    let budget = budget(Mode::Enforce);
    let held: Vec<Vec<Permit>> = (0..4).map(|_| fill(&budget, &client(""))).collect();
    assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [28, 14, 7, 3]);
    drop(held);
    assert_eq!(budget.usage(Resource::Responses).used, 0);
}

#[test]
fn modest_and_priority_requests_pass_a_full_pool() {
    let budget = budget(Mode::Enforce);
    let _held: Vec<Vec<Permit>> = (0..20).map(|_| fill(&budget, &client(""))).collect();
    let mut waits = reserve(&budget, &client(""), MIB, 0);
    assert!((&mut waits).now_or_never().is_none());
    assert!(reserve(&budget, &client(""), 30_000, 0).now_or_never().is_some());
    assert_eq!(fill(&budget, &Client { class: Class::Priority, ..client("") }).len(), 8);
}

#[test]
fn long_responses_leave_room_for_shorter_ones() {
    let budget = budget(Mode::Enforce);
    let _held: Vec<Vec<Permit>> = (0..20).map(|_| fill(&budget, &client(""))).collect();
    let mut waits = reserve(&budget, &client(""), MIB, 0);
    assert!((&mut waits).now_or_never().is_none());
    let _queue = [(); 2].map(|()| {
        budget.try_reserve(Resource::Queue, &client("").connection, Class::Normal, 14 * MIB).unwrap()
    });
    // It does not wait, so it needs no room in the queue.
    assert!(reserve(&budget, &client(""), MIB / 2, MIB).now_or_never().unwrap().is_ok());
}

#[test]
fn a_small_request_waits_only_for_its_own_connection() {
    let (budget, modest) = (budget(Mode::Enforce), client(""));
    let mut held = reserve(&budget, &client(""), MIB, 0).now_or_never().unwrap().unwrap();
    held.resize(64 * MIB);
    let small = || Box::pin(budget.reserve_or_small(&modest, MIB));
    let [first, _second] = [(); 2].map(|()| small().now_or_never().unwrap());
    assert_eq!(first.1, SMALL);
    let mut waits = reserve(&budget, &modest, SMALL, 0);
    assert!((&mut waits).now_or_never().is_none());
    drop(first);
    let _third = waits.now_or_never().unwrap();
    let mut waits = small();
    assert!((&mut waits).now_or_never().is_none());
    drop(held);
    assert_eq!(waits.now_or_never().unwrap().1, MIB);
}

#[test]
fn the_newest_and_the_oldest_response_are_served_in_turn() {
    let budget = budget(Mode::Enforce);
    let mut held: Vec<Permit> = (0..20).flat_map(|_| fill(&budget, &client(""))).collect();
    let mut waits: Vec<(usize, Wait)> =
        (0..100).map(|at| (at, reserve(&budget, &client(""), MIB, 0))).collect();
    let mut served = Vec::new();
    for _ in 0..5 {
        let mut serve = |at, permit| served.push((at, permit));
        waits.retain_mut(|(at, wait)| wait.now_or_never().map(|permit| serve(*at, permit)).is_none());
        held.pop();
    }
    assert_eq!(served.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [0, 99, 1, 98]);
}

#[test]
fn a_stream_holds_its_longest_message() {
    let budget = budget(Mode::Enforce);
    let used = || budget.usage(Resource::Watchers).used;
    let mut buffer = StreamBuffer::new(&budget, None);
    assert_eq!(
        [1_000, MIB, 1_000].map(|message| buffer.fit(message).map(|()| used())),
        [0, 2 * MIB, 2 * MIB].map(Ok)
    );
    budget.set_watcher_bytes(4 * MIB);
    assert_eq!(buffer.fit(2 * MIB), Err(Overloaded));
    drop(buffer);
    assert_eq!(used(), 0);
}

#[test]
fn a_request_above_the_capacity_runs_when_half_is_free() {
    let budget = budget(Mode::Enforce);
    let held = fill(&budget, &client(""));
    let mut huge = reserve(&budget, &client(""), 500 * MIB, 0);
    assert!((&mut huge).now_or_never().is_none());
    drop(held);
    assert!(huge.now_or_never().is_some());
}

#[test]
fn the_connection_with_the_longest_queue_is_refused() {
    let (budget, heavy) = (budget(Mode::Enforce), client(""));
    let _held: Vec<Vec<Permit>> = (0..20).map(|_| fill(&budget, &client(""))).collect();
    let mut waits: Vec<Wait> = (0..20).map(|_| reserve(&budget, &heavy, MIB, MIB)).collect();
    let refused = waits.iter_mut().filter_map(|wait| wait.now_or_never()).filter(Result::is_err).count();
    assert_eq!((refused, budget.usage(Resource::Responses).refused), (6, 6));
    assert_eq!(budget.waiting(Resource::Responses)[0].requests, 14);
    assert!(reserve(&budget, &client(""), MIB, MIB).now_or_never().is_none(), "another one may wait");
}

/// Keeps three requests of each client waiting, and returns the cost that each was served.
fn served(clients: &[(Client, usize)]) -> Vec<usize> {
    let budget = budget(Mode::Enforce);
    let ask = |at: usize| {
        let (budget, (client, cost)) = (budget.clone(), clients[at].clone());
        let mut wait: Wait = Box::pin(async move { budget.turn(Resource::Reads, &client, cost, 0).await });
        assert!((&mut wait).now_or_never().is_none());
        (at, wait)
    };
    let mut running = budget.turn(Resource::Reads, &client(""), 1, 0).now_or_never().unwrap().unwrap();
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
fn report_counts_what_would_wait_and_off_counts_nothing() {
    let (report, off) = (budget(Mode::Report), budget(Mode::Off));
    let _held = [fill(&report, &client("")), fill(&off, &client(""))];
    let usage = report.usage(Resource::Responses);
    assert_eq!((usage.used, usage.delayed), (1_000 * MIB, 1_000 - 28));
    assert_eq!(off.usage(Resource::Responses).used, 0);
}

#[test]
fn under_random_demand_the_capacity_holds_and_every_request_is_served() {
    for seed in 0..50 {
        let (mut random, budget) = (testkit::Random::new(seed), budget(Mode::Enforce));
        let class = |at: usize| if at == 0 { Class::Priority } else { Class::Normal };
        let clients: Vec<Client> =
            (0..6).map(|at| Client { class: class(at), ..client(["a", "b"][at % 2]) }).collect();
        let mut waits: Vec<(usize, Wait)> = Vec::new();
        let mut held: Vec<(usize, Permit)> = Vec::new();
        for step in 0.. {
            let mut pick = |count: usize| random.below(count as u64) as usize;
            match if step < 500 { pick(5) } else { 4 } {
                0..3 => {
                    let bytes = (1 + pick(20)) * MIB;
                    waits.push((bytes, reserve(&budget, &clients[pick(6)], bytes, 0)));
                }
                3 if !waits.is_empty() => drop(waits.swap_remove(pick(waits.len()))),
                _ if !held.is_empty() => drop(held.swap_remove(pick(held.len()))),
                _ => assert!(waits.is_empty(), "seed {seed}: requests wait for an empty pool"),
            }
            waits.retain_mut(|(bytes, wait)| {
                wait.now_or_never().map(|permit| held.push((*bytes, permit.unwrap()))).is_none()
            });
            let usage = budget.usage(Resource::Responses);
            let used: usize = held.iter().map(|(bytes, _)| bytes).sum();
            assert_eq!((usage.used, usage.waiting), (used, waits.len()), "seed {seed}");
            assert!(used <= usage.capacity, "seed {seed}: {usage:?}");
            if step >= 500 && held.is_empty() && waits.is_empty() {
                break;
            }
        }
    }
}

/// A request for a turn that has been polled once, and its permit if it did not wait.
fn turn(budget: &Budget, resource: Resource, client: &Client, cost: usize) -> Result<Permit, Wait> {
    let (budget, client) = (budget.clone(), client.clone());
    let mut wait: Wait = Box::pin(async move { budget.turn(resource, &client, cost, 0).await });
    (&mut wait).now_or_never().map(Result::unwrap).ok_or(wait)
}

#[test]
fn a_cheap_turn_does_not_wait_for_a_round_of_expensive_ones() {
    let budget = budget(Mode::Enforce);
    let read = |cost| turn(&budget, Resource::Reads, &client(""), cost);
    let running = read(1_000_000).ok().unwrap();
    let _expensive: Vec<_> = (0..20).map(|_| read(1_000_000)).collect();
    let cheap = read(3_000).err().unwrap();
    drop(running);
    assert!(cheap.now_or_never().is_some());
}

#[test]
fn writes_share_the_log_by_their_keys_and_a_long_one_runs_alone() {
    let (budget, many) = (budget(Mode::Enforce), client(""));
    let write = |client: &Client, keys| turn(&budget, Resource::Writes, client, keys);
    let short: Vec<Permit> = std::iter::from_fn(|| write(&many, 10_000).ok()).take(100).collect();
    assert_eq!(short.len(), 9);
    let long = write(&client(""), 5_000_000).ok().unwrap();
    drop(short);
    let next = write(&client(""), 2_000).err().unwrap();
    drop(long);
    assert!(next.now_or_never().is_some());
}

#[test]
fn the_connection_with_the_most_short_calls_is_refused() {
    let (budget, heavy) = (budget(Mode::Enforce), client(""));
    budget.set_call_bytes(8 * MIB);
    let held: Vec<Permit> =
        std::iter::from_fn(|| budget.hold_call(&heavy, 4 << 10).ok()).take(5_000).collect();
    // The allowance, and half of what is not reserved.
    assert_eq!((held.len(), budget.usage(Resource::Calls).refused), (32 + 896, 1));
    assert!(budget.hold_call(&client(""), MIB).is_ok());
}

#[test]
fn paced_work_lets_the_thread_poll_and_other_connections_go_first() {
    let (budget, heavy) = (budget(Mode::Enforce), client(""));
    let done = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = || done.load(std::sync::atomic::Ordering::Relaxed);
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        for _ in 0..1_000 {
            let (budget, heavy, done) = (budget.clone(), heavy.clone(), done.clone());
            tokio::spawn(async move {
                budget.pace(&heavy, 2_000).await;
                done.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            });
        }
        while count() < 1_000 {
            let before = count();
            budget.pace(&client(""), 2_000).await;
            tokio::task::yield_now().await;
            assert!(count() - before <= 20, "{} between two polls", count() - before);
        }
    });
}

#[test]
fn leaked_streams_leave_a_few_to_every_connection_and_to_renewals() {
    let budget = budget(Mode::Enforce);
    budget.set_watcher_bytes(MIB);
    let leak = |connection: &Connection| -> Vec<StreamBuffer> {
        let open = || StreamBuffer::new(&budget, Some(connection)).with_stream().ok();
        std::iter::from_fn(open).take(1_000).collect()
    };
    let connections: Vec<Connection> = (0..20).map(|_| client("").connection).collect();
    let leaked: Vec<_> = connections.iter().map(leak).collect();
    assert_eq!((leaked[0].len(), leaked[19].len()), (56, 8));
    assert!(StreamBuffer::new(&budget, Some(&connections[0])).with_priority().with_stream().is_ok());
}

#[test]
fn the_pools_shrink_with_the_headroom_of_the_process_and_recover() {
    let budget = budget(Mode::Enforce);
    let (heavy, withheld) = (client(""), || budget.usage(Resource::Responses).withheld / MIB);
    budget.set_headroom(128 * MIB);
    assert_eq!((withheld(), budget.is_short()), (0, false));
    budget.set_headroom(0);
    let held = fill(&budget, &heavy);
    assert_eq!((withheld(), held.len(), budget.is_short()), (48, 7, true));
    assert!(budget.grown().now_or_never().is_some() && budget.grown().now_or_never().is_none());
    let mut waits = reserve(&budget, &heavy, MIB, 0);
    assert!((&mut waits).now_or_never().is_none());
    budget.set_headroom(50 * MIB);
    assert_eq!(withheld(), 64 - 7 - 25);
    assert!(waits.now_or_never().is_some());
}

#[test]
fn without_headroom_allowances_are_smaller_and_a_full_pool_takes_no_new_stream() {
    let budget = budget(Mode::Enforce);
    budget.set_watcher_bytes(8 << 10);
    let stream = || StreamBuffer::new(&budget, None).with_stream();
    let _full = stream().unwrap();
    let free_pieces = || {
        let connection = client("").connection;
        let piece = || budget.try_reserve(Resource::Responses, &connection, Class::Normal, 4 << 10);
        std::iter::from_fn(piece).take_while(|permit| !permit.is_shared()).collect::<Vec<_>>().len()
    };
    assert_eq!((free_pieces(), stream().is_ok()), (32, true));
    budget.set_headroom(0);
    assert_eq!((free_pieces(), stream().is_ok()), (4, false));
    assert!(StreamBuffer::new(&budget, None).with_priority().with_stream().is_ok());
}

#[test]
fn requests_that_need_more_memory_do_not_wait_for_each_other() {
    let budget = budget(Mode::Enforce);
    let clients = [(); 4].map(|()| client(""));
    let received = clients.each_ref().map(|client| {
        (client, budget.try_reserve(Resource::Requests, &client.connection, client.class, 4 * MIB).unwrap())
    });
    let enlarge = |(client, permit)| Box::pin(budget.enlarge_request(client, permit, MIB, 20 * MIB));
    let mut waits = Vec::from(received.map(enlarge));
    for left in (0..4).rev() {
        let mut polled = waits.iter_mut().enumerate();
        let (at, _permit) = polled.find_map(|(at, wait)| Some((at, wait.now_or_never()?.unwrap()))).unwrap();
        drop(waits.remove(at));
        assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()), "{left} are left");
        assert_eq!(budget.usage(Resource::Requests).used, 24 * MIB);
    }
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
