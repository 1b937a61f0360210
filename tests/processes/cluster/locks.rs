//! Locks and elections of a cluster: requests at all members are in one queue, which goes on when the member
//! of the holder is killed.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use etcd_client::{
    Client, Compare, CompareOp, EventType, GetOptions, LockOptions, ProclaimOptions, PutOptions,
    ResignOptions, Txn, TxnOp, WatchOptions,
};
use tests::{Cluster, Plan, TIMEOUT, wait_for};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::commands::{type_and_wait, until_question};
use crate::dev::{Dev, client_of};
use crate::etcdctl::{Running, etcdctl};
use crate::members::metric;

const LOCK: &str = "lock";
/// This key exists while a session is in the critical section. Its value is the key of the session's lock.
const INSIDE: &str = "inside";
const COUNTER: &str = "counter";
const ELECTION: &str = "election";
/// The TTL of the session whose member is killed, in seconds.
const TTL: i64 = 3_600;
/// The lease of that session survives this time once, and not twice.
const MOST: i64 = 3_000;
/// The TTL of all other sessions.
const DAY: i64 = 86_400;
/// The number of times that each other session takes the lock.
const TURNS: usize = 3;

/// A client of one member, with a lease.
struct Session {
    client: Client,
    lease: i64,
}

impl Session {
    async fn new(mut client: Client, ttl: i64) -> Result<Self> {
        let lease = client.lease_grant(ttl, None).await?.id();
        Ok(Self { client, lease })
    }

    async fn lock(&mut self) -> Result<Vec<u8>> {
        let options = LockOptions::new().with_lease(self.lease);
        Ok(self.client.lock(LOCK, Some(options)).await?.key().to_vec())
    }

    /// Executes operations if the session still holds the lock with this key. Returns whether it did.
    async fn guarded(&mut self, key: &[u8], also: Option<Compare>, ops: Vec<TxnOp>) -> Result<bool> {
        let held = Compare::version(key, CompareOp::Greater, 0);
        let txn = Txn::new().when([held].into_iter().chain(also).collect::<Vec<_>>()).and_then(ops);
        Ok(self.client.txn(txn).await?.succeeded())
    }

    /// Enters the critical section and increments the counter. Returns its value.
    async fn enter_and_count(&mut self, key: &[u8]) -> Result<u64> {
        let nobody = Compare::version(INSIDE, CompareOp::Equal, 0);
        let mine = PutOptions::new().with_lease(self.lease);
        let enter = vec![TxnOp::put(INSIDE, key, Some(mine))];
        ensure!(self.guarded(key, Some(nobody), enter).await?, "somebody else is inside, or its key is gone");
        let counted = self.client.get(COUNTER, None).await?;
        let counted: u64 = match counted.kvs().first() {
            Some(kv) => kv.value_str()?.parse()?,
            None => 0,
        };
        let next = (counted + 1).to_string();
        ensure!(self.guarded(key, None, vec![TxnOp::put(COUNTER, next, None)]).await?, "its key is gone");
        Ok(counted + 1)
    }

    async fn leave(&mut self, key: &[u8]) -> Result<()> {
        ensure!(self.guarded(key, None, vec![TxnOp::delete(INSIDE, None)]).await?, "its key is gone");
        self.client.unlock(key).await?;
        Ok(())
    }
}

/// Waits until a queue has so many keys.
async fn queued(client: &mut Client, name: &str, many: i64) -> Result<()> {
    let prefix = format!("{name}/");
    wait_for("they stand in the queue", async || {
        let options = GetOptions::new().with_prefix().with_count_only();
        let there = client.get(prefix.as_str(), Some(options)).await.ok()?.count();
        (there == many).then_some(())
    })
    .await
}

/// Takes the lock repeatedly. Returns the value of the counter for each turn.
fn contend(mut session: Session) -> JoinHandle<Result<Vec<u64>>> {
    tokio::spawn(async move {
        let mut counted = Vec::new();
        for _ in 0..TURNS {
            let key = session.lock().await?;
            counted.push(session.enter_and_count(&key).await?);
            session.leave(&key).await?;
        }
        Ok(counted)
    })
}

/// The values that an observer at a member receives.
async fn observe(mut client: Client) -> Result<mpsc::UnboundedReceiver<String>> {
    let mut stream = client.observe(ELECTION).await?;
    let (told, values) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok(Some(answer)) = stream.message().await {
            let value = answer.kv().and_then(|kv| kv.value_str().ok()).unwrap_or_default().to_owned();
            if told.send(value).is_err() {
                return;
            }
        }
    });
    Ok(values)
}

/// Replays all events by revision: only the first session in the queue was ever in the critical section.
/// Returns the number of entries into it.
async fn check_mutual_exclusion(client: &mut Client) -> Result<usize> {
    let end = client.put("end", "", None).await?.header().context("a header")?.revision();
    let options = WatchOptions::new().with_all_keys().with_start_revision(1);
    let mut watch = client.watch("", Some(options)).await?;
    let mut queue = BTreeMap::new();
    let mut inside = None::<Vec<u8>>;
    let mut entered = 0;
    let mut at = 0;
    while at < end {
        let message = tokio::time::timeout(TIMEOUT, watch.message()).await?;
        let events = message?.context("the watch goes on")?;
        let mut events = events.events().iter().peekable();
        while let Some(event) = events.next() {
            let kv = event.kv().context("an event has a key")?;
            let key = kv.key_str()?;
            let put = event.event_type() == EventType::Put;
            at = kv.mod_revision();
            if key.strip_prefix(LOCK).is_some_and(|rest| rest.starts_with('/')) {
                match put {
                    true => drop(queue.insert(kv.key().to_vec(), kv.create_revision())),
                    false => drop(queue.remove(kv.key())),
                }
            } else if key == INSIDE {
                ensure!(!put || inside.is_none(), "at {at} {kv:?} goes in beside {inside:?}");
                entered += usize::from(put);
                inside = put.then(|| kv.value().to_vec());
            }
            // A revision may have several changes. Only the state after all of them counts.
            let more = events.peek().and_then(|event| event.kv()).is_some_and(|kv| kv.mod_revision() == at);
            if let (false, Some(inside)) = (more, &inside) {
                let first = queue.iter().min_by_key(|(_, created)| **created).map(|(key, _)| key);
                ensure!(first == Some(inside), "at {at} {inside:?} is inside, and {first:?} holds the lock");
            }
        }
    }
    Ok(entered)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_released_by_lease_expiry_after_its_member_is_killed() -> Result<()> {
    pass_on_a_lock(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcdctl_waits_for_a_lock_in_the_same_queue() -> Result<()> {
    pass_on_a_lock(true).await
}

/// A long put also continues after its call, to keep its memory until it is applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_are_canceled_without_a_quorum_write_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(2).quick_elections()).await?;
    let mut client = cluster.client(&[0]).await?;
    let lease = wait_for("a lease", async || client.lease_grant(DAY, None).await.ok()).await?.id();
    cluster.kill(1)?;
    wait_for("no leader", async || cluster.status(0).await.filter(|status| status.leader() == 0)).await?;
    let mut calls = tokio::task::JoinSet::new();
    for is_put in [false, false, true] {
        let mut session = Session { client: client.clone(), lease };
        calls.spawn(async move {
            match is_put {
                true => _ = session.client.put(LOCK, vec![0; 1 << 20], None).await,
                false => _ = session.lock().await,
            }
        });
    }
    wait_for("all requests are proposed", async || {
        metric(&cluster, 0, "etcd_server_proposals_pending").ok().filter(|pending| *pending >= calls.len())
    })
    .await?;
    calls.shutdown().await;
    // On the same connection, so the member sees the cancellations first.
    client.status().await?;
    cluster.restart(1).await?;
    let later = wait_for("a later write", async || client.delete("none", None).await.ok()).await?;
    assert_eq!(later.header().map(|header| header.revision()), Some(1));
    Ok(())
}

/// The member of the holder and of one waiting session is killed.
async fn pass_on_a_lock(with_etcdctl: bool) -> Result<()> {
    let dev = Dev::start()?;
    let [dying, left @ ..] = dev.members()?;
    let mut client = client_of(&left[0]).await?;
    let mut holder = Session::new(client_of(&dying).await?, TTL).await?;
    let key = holder.lock().await?;
    assert_eq!(holder.enter_and_count(&key).await?, 1);
    let mut doomed = Session::new(client_of(&dying).await?, TTL).await?;
    let doomed = tokio::spawn(async move { doomed.lock().await });
    let mut contenders = Vec::new();
    for member in left.iter().chain(&left) {
        contenders.push(contend(Session::new(client_of(member).await?, DAY).await?));
    }
    queued(&mut client, LOCK, 6).await?;
    let with_etcdctl = with_etcdctl.then(|| {
        let mut lock = etcdctl(std::slice::from_ref(&left[1].endpoint));
        let script = r#""$0" put inside "$ETCD_LOCK_KEY" && "$0" del inside"#;
        let program = lock.get_program().to_owned();
        lock.args(["lock", LOCK, &format!("--ttl={DAY}"), "--", "sh", "-c", script]).arg(program);
        tokio::task::spawn_blocking(move || lock.output())
    });
    let waiting = 6 + i64::from(with_etcdctl.is_some());
    queued(&mut client, LOCK, waiting).await?;

    dev.kill(&dying)?;
    assert!(doomed.await?.is_err(), "its member is gone");
    dev.advance(MOST)?;
    queued(&mut client, LOCK, waiting).await.context("the lease has ended too early")?;
    assert!(contenders.iter().all(|contender| !contender.is_finished()), "two hold it");
    dev.advance(MOST)?;
    let mut counted = vec![1];
    for contender in contenders {
        counted.extend(contender.await??);
    }
    counted.sort_unstable();
    assert_eq!(counted, (1..=counted.len() as u64).collect::<Vec<_>>(), "two have counted the same");

    // A session that has lost the lock without knowing it can change nothing.
    let mut late = Session { client: client.clone(), lease: 0 };
    assert!(!late.guarded(&key, None, vec![TxnOp::put(COUNTER, "0", None)]).await?);
    let mut etcdctls = 0;
    if let Some(output) = with_etcdctl {
        let output = output.await??;
        assert!(output.status.success(), "{output:?}");
        etcdctls += 1;
    }
    assert_eq!(check_mutual_exclusion(&mut client).await?, counted.len() + etcdctls);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observers_at_all_members_see_each_leader_in_order() -> Result<()> {
    observe_leaders(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcdctl_campaigns_in_the_same_queue_and_observes_each_leader() -> Result<()> {
    observe_leaders(true).await
}

/// The member of the first leader of an election is killed.
async fn observe_leaders(with_etcdctl: bool) -> Result<()> {
    let dev = Dev::start()?;
    let [dying, left @ ..] = dev.members()?;
    let mut client = client_of(&left[0]).await?;
    let mut first = Session::new(client_of(&dying).await?, TTL).await?;
    first.client.campaign(ELECTION, "one", first.lease).await?;
    let mut second = Session::new(client_of(&left[0]).await?, DAY).await?;
    let mut campaigning = second.client.clone();
    let lease = second.lease;
    let campaign = tokio::spawn(async move { campaigning.campaign(ELECTION, "two", lease).await });
    queued(&mut client, ELECTION, 2).await?;
    let mut observers = [observe(client.clone()).await?, observe(client_of(&left[1]).await?).await?];
    let start_etcdctl = |line| {
        with_etcdctl
            .then(|| Running::start(etcdctl(std::slice::from_ref(&left[1].endpoint)), line))
            .transpose()
    };
    let listening = start_etcdctl("elect --listen election")?;
    if let Some(listening) = &listening {
        wait_for("it knows the leader", async || (listening.lines().len() == 2).then_some(())).await?;
    }
    leads(&mut observers, "one").await?;

    dev.kill(&dying)?;
    dev.advance(MOST)?;
    queued(&mut client, ELECTION, 2).await.context("the lease has ended too early")?;
    assert!(!campaign.is_finished(), "two lead");
    dev.advance(MOST)?;
    let won = campaign.await??;
    leads(&mut observers, "two").await?;
    let leader = won.leader().context("a leader")?.clone();
    // The lease of etcdctl lasts a minute, so it would not have survived the advances.
    let third = start_etcdctl("elect election three")?;
    queued(&mut client, ELECTION, 1 + i64::from(third.is_some())).await?;
    if let Some(listening) = &listening {
        // It queries the leader itself, so it may miss a value that was replaced.
        wait_for("it knows the second", async || (listening.lines().len() == 4).then_some(())).await?;
    }
    let options = ProclaimOptions::new().with_leader(leader.clone());
    second.client.proclaim("two again", Some(options)).await?;
    leads(&mut observers, "two again").await?;
    if let Some(third) = &third {
        assert_eq!(third.lines(), Vec::<String>::new(), "two lead");
    }
    second.client.resign(Some(ResignOptions::new().with_leader(leader))).await?;
    if let (Some(third), Some(listening)) = (third, listening) {
        leads(&mut observers, "three").await?;
        wait_for("it knows that it leads", async || (third.lines().len() == 2).then_some(())).await?;
        wait_for("the other knows, too", async || (listening.lines().len() == 8).then_some(())).await?;
        let values: Vec<String> = listening.lines().into_iter().skip(1).step_by(2).collect();
        assert_eq!(values, ["one", "two", "two again", "three"]);
        for member in &left {
            let told = client_of(member).await?.leader(ELECTION).await?;
            assert_eq!(told.kv().context("a leader")?.value(), b"three");
        }
    }
    for values in &mut observers {
        assert!(values.try_recv().is_err(), "nothing else was told");
    }
    Ok(())
}

/// The next value of each observer is this one.
async fn leads(observers: &mut [mpsc::UnboundedReceiver<String>], value: &str) -> Result<()> {
    for values in observers {
        let told =
            tokio::time::timeout(TIMEOUT, values.recv()).await.context("an observer is told nothing")?;
        assert_eq!(told.as_deref(), Some(value));
    }
    Ok(())
}

/// A session holds a lock and an office. It asks for them again while there is no quorum, and gives that up.
/// Another session does so too: its keys must not stay, though it cannot take them back at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_abandoned_without_a_quorum_change_nothing() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let others = cluster.others(leader);
    let mut holder = Session::new(cluster.client(&[leader]).await?, DAY).await?;
    let mut other = Session::new(cluster.client(&[leader]).await?, DAY).await?;
    let key = holder.lock().await?;
    let office = holder.client.campaign(ELECTION, "me", holder.lease).await?;
    let office = office.leader().context("a leader")?.clone();

    for &index in &others {
        cluster.pause(index)?;
    }
    let mut calls = Vec::new();
    for session in [&holder, &other] {
        let mut locking = Session { client: session.client.clone(), lease: session.lease };
        calls.push(tokio::spawn(async move { locking.lock().await.map(drop) }));
        let mut campaigning = session.client.clone();
        let lease = session.lease;
        calls.push(tokio::spawn(async move {
            campaigning.campaign(ELECTION, "me", lease).await?;
            Ok(())
        }));
    }
    wait_for("all requests are proposed", async || {
        metric(&cluster, leader, "etcd_server_proposals_pending")
            .ok()
            .filter(|pending| *pending >= calls.len())
    })
    .await?;
    for call in &calls {
        assert!(!call.is_finished(), "answered without a quorum");
        call.abort();
    }
    for &index in &others {
        cluster.resume(index)?;
    }

    cluster.leader().await?;
    let mut client = cluster.client(&[0, 1, 2]).await?;
    let others_key = format!("{LOCK}/{:x}", other.lease);
    queued(&mut client, LOCK, 1).await?;
    queued(&mut client, ELECTION, 1).await?;
    assert_eq!(client.get(key.clone(), None).await?.count(), 1, "nobody has unlocked it");
    let leading = client.leader(ELECTION).await?;
    assert_eq!(leading.kv().context("a leader")?.create_revision(), office.rev(), "nobody has resigned");
    holder.client.unlock(key).await?;
    assert_eq!(other.lock().await?, others_key.into_bytes());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_stops_deletes_the_keys_of_its_waiters() -> Result<()> {
    // The member gives the deletion up after two election timeouts.
    let mut cluster = Cluster::start(Plan::of(3)).await?;
    let leader = cluster.leader().await?;
    let follower = cluster.others(leader)[0];
    let mut holder = Session::new(cluster.client(&[leader]).await?, DAY).await?;
    holder.lock().await?;
    let mut waiter = Session::new(cluster.client(&[follower]).await?, DAY).await?;
    let waiting = tokio::spawn(async move { waiter.lock().await });
    queued(&mut holder.client, LOCK, 2).await?;
    cluster.terminate(follower).await?;
    assert!(waiting.await?.is_err());
    queued(&mut holder.client, LOCK, 1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lock_command_avoids_a_frozen_endpoint() -> Result<()> {
    let cluster = Cluster::start(Plan::of(1)).await?;
    // As for a frozen process, only the kernel accepts its connections.
    let frozen = std::net::TcpListener::bind("127.0.0.1:0")?;
    let endpoints = format!("http://{},{}", frozen.local_addr()?, cluster.endpoint(0));
    let ran = crate::commands::run(&format!("cairn lock --endpoints {endpoints} name echo held"))?;
    assert_eq!((ran.code, ran.out.trim(), ran.err.contains("retrying")), (0, "held", false), "{ran:?}");
    Ok(())
}

/// Each job starts a child and a daemon, and takes its own lock away. A process that survives would print a
/// line.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lock_command_stops_its_job_when_the_lock_is_lost() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1)).await?;
    let cairn = tests::binary().display();
    let endpoints = format!("--endpoints {}", cluster.endpoint(0));
    let delete = format!("{cairn} ctl del $ETCD_LOCK_KEY {endpoints}");
    let revoke = format!("{cairn} ctl lease revoke ${{ETCD_LOCK_KEY#*/}} {endpoints}");
    let freeze = format!("kill -STOP {}", cluster.pid(0)?);
    let lock = |program: &str, job: &str| {
        crate::commands::run(&format!("{program} lock {endpoints} --ttl 5 name -- sh -c '{job}'"))
    };
    let as_etcdctl = lock("cairn ctl", &format!("{delete}; {cairn} ctl put a b {endpoints}; echo finished"))?;
    ensure!(as_etcdctl.ok()?.contains("finished"));
    // The job exits while `cairn lock` cannot notice the loss.
    let resume =
        "(while [ $(cut -d \" \" -f 3 /proc/$$/stat) != Z ]; do sleep 0.01; done; kill -CONT $PPID) &";
    lock("cairn", &format!("kill -STOP $PPID; {delete}; {resume}"))?.fails_with("the lock is lost")?;
    let survive = "sleep 60; echo survived";
    let others = format!("({survive}) & (setsid sh -c \"{survive}\" &)");
    for (start, loss, cause) in [
        ("", &delete, "its key was deleted"),
        ("", &revoke, "its lease has ended"),
        ("trap \"\" TERM;", &delete, "its key was deleted"),
        ("", &freeze, "could not be renewed"),
    ] {
        let ran = lock("cairn", &format!("{start} {others}; {loss}; {survive}"))?;
        ran.fails_with(cause)?;
        ran.fails_with("The job sh was stopped")?;
        ensure!(!ran.out.contains("survived"), "{ran:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_job_can_clean_up_and_other_processes_continue() -> Result<()> {
    let cluster = Cluster::start(Plan::of(1)).await?;
    let cairn = tests::binary().display();
    let endpoints = format!("--endpoints {}", cluster.endpoint(0));
    let job = format!(
        "trap \"/bin/echo cleaned up; exit\" TERM; {cairn} ctl del $ETCD_LOCK_KEY {endpoints}; sleep 60"
    );
    // The reader is a child of the process that becomes `cairn`, and shares its process group.
    let line = format!("exec > >(cat; echo read all); exec cairn lock {endpoints} name -- sh -c '{job}'");
    let ran = crate::commands::run(&line)?;
    ran.fails_with("the lock is lost")?;
    ensure!(ran.out.ends_with("cleaned up\nread all\n"), "{ran:?}");
    // The reader leaves an orphan once the job runs. The job's own child outlives SIGTERM and its parent.
    let directory = tempfile::tempdir()?;
    let orphaned = directory.path().join("orphaned").display().to_string();
    let reader = format!("read started; ( (cat <&3; echo read all) & ) 3<&0; touch {orphaned}");
    let job = format!(
        "(trap \"\" TERM; echo; sleep 60; echo survived) & for _ in $(seq 600); do [ -e {orphaned} ] && break; \
         sleep 0.1; done; {cairn} ctl del $ETCD_LOCK_KEY {endpoints}; wait"
    );
    let line = format!("exec > >({reader}); exec cairn lock {endpoints} name -- sh -c '{job}'");
    let ran = crate::commands::run(&line)?;
    ran.fails_with("the lock is lost")?;
    ensure!(ran.out.ends_with("read all\n") && !ran.out.contains("survived"), "{ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_job_of_a_lock_reads_the_terminal_and_gets_its_signals() -> Result<()> {
    let cluster = Cluster::start(Plan::of(1)).await?;
    let job =
        r#"trap "echo interrupted; exit 7" INT; printf "[y/N] "; read answer </dev/tty; echo "got $answer""#;
    let lock = format!("cairn lock --endpoints {} --ttl {DAY} name -- sh -c '{job}'", cluster.endpoint(0));
    let ctrl_c = '\x03';
    let ctrl_z = '\x1a';
    for (after, typed, end) in [
        ("", "yes\n".to_owned(), "got yes\nstatus 0\n"),
        ("", ctrl_c.to_string(), "status 7\n"),
        ("echo suspended $?; fg;", format!("{ctrl_z}yes\n"), "got yes\nstatus 0\n"),
    ] {
        let asking = until_question(&format!("set -m; {lock}; {after} echo status $?"))?;
        let shown = type_and_wait(asking, &typed)?.ok()?;
        ensure!(shown.ends_with(end) && shown.contains("suspended 148") != after.is_empty(), "{shown}");
        queued(&mut cluster.client(&[0]).await?, "name", 0).await?;
    }
    Ok(())
}

/// One job begins at each member. The leader freezes or is killed, and each job then runs for longer than its
/// TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_one_member_of_three_stops_no_job() -> Result<()> {
    for signal in ["STOP", "KILL"] {
        let mut cluster = Cluster::start(Plan::of(3)).await?;
        let directory = tempfile::tempdir()?;
        let folder = directory.path().display();
        let mut locks = Vec::new();
        for first in 0..3 {
            let endpoints = cluster.endpoints(&[first, (first + 1) % 3, (first + 2) % 3]).join(",");
            let job = format!(
                "touch {folder}/{first}; until [ -e {folder}/lost -o ! -e {folder} ]; do sleep 0.1; done; sleep 14"
            );
            let line = format!("cairn lock --endpoints {endpoints} job{first} -- sh -c '{job}'");
            locks.push(tokio::task::spawn_blocking(move || crate::commands::run(&line)));
            wait_for("the job runs", async || {
                directory.path().join(first.to_string()).exists().then_some(())
            })
            .await?;
        }
        let leader = cluster.leader().await?;
        crate::commands::run(&format!("kill -{signal} {} && touch {folder}/lost", cluster.pid(leader)?))?
            .ok()?;
        for lock in locks {
            lock.await??.ok().with_context(|| format!("SIG{signal}"))?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_without_a_job_and_a_leader_exit_when_their_key_is_deleted() -> Result<()> {
    let cluster = Cluster::start(Plan::of(1)).await?;
    let cairn = tests::binary().display();
    let endpoints = format!("--endpoints {}", cluster.endpoint(0));
    for (command, loss) in [("lock name", "the lock is lost"), ("elect name me", "the leadership is lost")] {
        let delete = format!("read key; {cairn} ctl del $key {endpoints}; cat");
        crate::commands::run(&format!("cairn {command} {endpoints} > >({delete})"))?.fails_with(loss)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lock_command_notices_a_deletion_after_its_watch_was_compacted() -> Result<()> {
    let mut cluster = Cluster::start(Plan::of(1)).await?;
    let directory = tempfile::tempdir()?;
    let started = directory.path().join("started");
    let job = format!("touch {}; exec sleep 600", started.display());
    let line = format!("cairn lock --endpoints {} --ttl {DAY} name -- sh -c '{job}'", cluster.endpoint(0));
    let lock = tokio::task::spawn_blocking(move || crate::commands::run(&line));
    wait_for("the job runs", async || started.exists().then_some(())).await?;
    let mut client = cluster.client(&[0]).await?;
    let mut revision = 0;
    for _ in 0..3 {
        revision = client.put("other", "", None).await?.header().context("a header")?.revision();
    }
    client.compact(revision, None).await?;
    cluster.kill(0)?;
    cluster.restart(0).await?;
    crate::commands::run(&format!("cairn ctl del --prefix name/ --endpoints {}", cluster.endpoint(0)))?
        .ok()?;
    lock.await??.fails_with("the lock is lost")
}

/// A client that retries at another member leaves two calls with one key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_campaign_that_waits_at_two_members_wins_with_its_value_and_lease() -> Result<()> {
    let cluster = Cluster::start(Plan::of(2)).await?;
    let Session { mut client, lease: first } = Session::new(cluster.client(&[0]).await?, DAY).await?;
    client.campaign(ELECTION, "first", first).await?;
    let lease = client.lease_grant(DAY, None).await?.id();
    let key = format!("{ELECTION}/{lease:x}");
    let mut calls = Vec::new();
    for (member, version) in [(0, 1), (1, 2)] {
        let mut caller = cluster.client(&[member]).await?;
        calls.push(tokio::spawn(async move { caller.campaign(ELECTION, "second", lease).await }));
        wait_for("the call has written its key", async || {
            (client.get(key.as_str(), None).await.ok()?.kvs().first()?.version() == version).then_some(())
        })
        .await?;
    }
    client.lease_revoke(first).await?;
    for call in calls {
        let won = tokio::time::timeout(TIMEOUT, call).await???;
        assert_eq!(won.leader().context("no leader")?.key_str()?, key);
    }
    let leader = client.leader(ELECTION).await?.take_kv().context("no leader")?;
    assert_eq!((leader.value_str()?, leader.lease()), ("second", lease));
    ensure!(leader.version() > 2, "the member that wrote last could delete the key of the winner");
    Ok(())
}
