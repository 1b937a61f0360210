//! `lock` and `elect`: the owner of the oldest key below a name holds the lock or is the leader.
//!
//! A [`Session`] is a lease that this process renews, and `give_up` revokes it. The *job* is the program that
//! `lock` runs while it holds the lock.

use std::time::Duration;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use api::key_range::prefix_end;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use tokio::time::sleep;

use super::child::{exit_message, spawn_error};
use super::job::Job;
use crate::base::client::lease::Session;
use crate::base::client::watch::Watch;
use crate::base::client::{Client, Error};
use crate::base::command::{Call, is_etcdctl_alias};
use crate::base::failure::{ERROR, Failure};
use crate::base::output::Printable;
use crate::base::signals::Signals;
use crate::connection::connected::Connected;

/// The TTL of the lease of `elect`, in seconds. `lock` uses it too if its `--ttl` is not positive.
const ELECTION_TTL: i64 = 60;
/// How long the deletion of the key may continue after a signal. The deletion is not cancelled at once: a
/// Ctrl-C that ends the job also reaches this process, which must still release the lock.
const GRACE_AFTER_SIGNAL: Duration = Duration::from_secs(2);
/// The pause before a holder watches its key again.
const WATCH_RETRY: Duration = Duration::from_millis(250);
/// Why a holder has lost its key.
const KEY_DELETED: &str = "its key was deleted, or its lease has ended";

/// This process's key in the queue of a lock or an election.
struct Candidate {
    prefix: Bytes,
    key: Bytes,
    /// The create revision of the key.
    revision: i64,
}

impl Candidate {
    /// Creates the key. If the request is retried after a lost response, the key may exist already, and is
    /// then used.
    async fn enter(client: &Client, name: &str, value: &str, lease: i64) -> Result<Candidate, Error> {
        let prefix = Bytes::from(format!("{name}/"));
        let key = Bytes::from(format!("{name}/{lease:x}"));
        let put =
            PutRequest { key: key.clone(), value: value.to_owned().into(), lease, ..Default::default() };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let request = TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
        };
        let response = client.call_idempotent(request).await?;
        let found = response.responses.iter().find_map(|one| match &one.response {
            Some(Response::ResponseRange(range)) => range.kvs.first().map(|kv| kv.create_revision),
            _ => None,
        });
        let revision = found.unwrap_or(response.header.map_or(0, |header| header.revision));
        Ok(Candidate { prefix, key, revision })
    }

    /// Creates the key. On an error or a signal, it revokes the session's lease: the key may have been
    /// created anyway, and would block all other candidates until the lease expires.
    async fn enter_or_give_up(
        client: &Client,
        name: &str,
        value: &str,
        session: &Session,
        signals: &mut Signals,
    ) -> Result<Candidate, Failure> {
        let entered = tokio::select! {
            entered = Candidate::enter(client, name, value, session.lease) => entered.map_err(Failure::from),
            () = signals.recv() => Err(Failure::new(ERROR, "context canceled")),
        };
        if entered.is_err() {
            session.give_up(client).await;
        }
        entered
    }

    /// Waits until there is no older key, and returns a read of this process's key.
    async fn wait(&self, client: &Client) -> Result<RangeResponse, Failure> {
        loop {
            let newest_older = RangeRequest {
                key: self.prefix.clone(),
                range_end: prefix_end(&self.prefix),
                limit: 1,
                sort_order: SortOrder::Descend.into(),
                sort_target: SortTarget::Create.into(),
                max_create_revision: self.revision - 1,
                ..RangeRequest::default()
            };
            let response = client.call(newest_older, None).await?;
            let Some(last) = response.kvs.first() else { break };
            deletion(client, &last.key, response.header.map_or(0, |header| header.revision)).await?;
        }
        // The lease may have expired meanwhile, which deletes the key.
        let own =
            client.call(RangeRequest { key: self.key.clone(), ..RangeRequest::default() }, None).await?;
        match own.kvs.first() {
            Some(kv) if kv.create_revision == self.revision => Ok(own),
            _ => Err(Failure::new(ERROR, "mutex: session is expired")),
        }
    }

    /// Waits until this process has lost the lock that it held at `revision`, or can no longer be sure that
    /// it holds it. Returns the cause.
    async fn loss(&self, client: &Client, session: &mut Session, revision: i64) -> &'static str {
        tokio::select! {
            () = self.own_deletion(client, revision) => KEY_DELETED,
            () = session.ended() => "its lease has ended, or could not be renewed within --ttl",
        }
    }

    /// Keeps the key until a signal arrives. Fails with the message `expired` when the lease expires. If
    /// `deleted` is given, it also fails when the key is deleted, which etcdctl does not notice. `deleted`
    /// has the revision from which the key is watched, and the first words of the error message for a
    /// deletion.
    async fn hold(
        &self,
        connected: &Connected,
        mut session: Session,
        mut signals: Signals,
        deleted: Option<(i64, &str)>,
        expired: &str,
    ) -> Result<(), Failure> {
        let (revision, lost) = deleted.unwrap_or_default();
        tokio::select! {
            () = signals.recv() => self.withdraw(connected).await,
            () = session.ended() => Err(Failure::new(ERROR, expired)),
            () = self.own_deletion(&connected.client, revision), if deleted.is_some() => {
                session.give_up(&connected.client).await;
                Err(Failure::new(ERROR, format!("{lost}: {KEY_DELETED}")))
            }
        }
    }

    /// Waits until this process's key is deleted, at the revision `from` or later. If the watch fails, as
    /// after a compaction, a read checks whether the key still exists.
    async fn own_deletion(&self, client: &Client, mut from: i64) {
        while deletion(client, &self.key, from).await.is_err() {
            sleep(WATCH_RETRY).await;
            match self.held_at(client).await {
                Ok(Some(revision)) => from = revision,
                Ok(None) => return,
                Err(_) => {}
            }
        }
    }

    /// The current revision, if the key still exists.
    async fn held_at(&self, client: &Client) -> Result<Option<i64>, Error> {
        let own =
            client.call(RangeRequest { key: self.key.clone(), ..RangeRequest::default() }, None).await?;
        let is_held = own.kvs.first().is_some_and(|kv| kv.create_revision == self.revision);
        Ok(is_held.then(|| own.header.map_or(0, |header| header.revision)))
    }

    /// Deletes the key, unless another process has created it anew.
    async fn delete(&self, client: &Client) -> Result<(), Failure> {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        let request = TxnRequest {
            compare: vec![created_at(&self.key, self.revision)],
            success: vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }],
            failure: Vec::new(),
        };
        Ok(client.call_idempotent(request).await.map(drop)?)
    }

    async fn withdraw(&self, connected: &Connected) -> Result<(), Failure> {
        run_final_requests(connected, self.delete(&connected.client)).await
    }

    /// Deletes the key after a job has exited. Fails if the key is gone already, for example because the
    /// lease expired while this process was paused.
    async fn withdraw_if_held(&self, connected: &Connected) -> Result<(), Failure> {
        let withdraw = async {
            if self.held_at(&connected.client).await?.is_none() {
                let why =
                    format!("the lock is lost: {KEY_DELETED}. The job may have finished without the lock");
                return Err(Failure::new(ERROR, why));
            }
            self.delete(&connected.client).await
        };
        run_final_requests(connected, withdraw).await
    }

    /// Waits until this process's key is the oldest. Deletes the key on an error or a signal.
    async fn wait_or_withdraw(
        &self,
        connected: &Connected,
        signals: &mut Signals,
    ) -> Result<RangeResponse, Failure> {
        let waited = tokio::select! {
            waited = self.wait(&connected.client) => waited,
            () = signals.recv() => Err(Failure::new(ERROR, "context canceled")),
        };
        if waited.is_err() {
            // If the deletion fails, the key disappears when the lease expires.
            let _ = self.withdraw(connected).await;
        }
        waited
    }
}

/// Runs the last requests of a command. It waits for their responses for at most `connected.max_wait`, if
/// that is set. If a signal arrives meanwhile, it waits for at most [`GRACE_AFTER_SIGNAL`] longer.
async fn run_final_requests(
    connected: &Connected,
    requests: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut signals = Signals::catch()?;
    let interrupted = async {
        signals.recv().await;
        sleep(GRACE_AFTER_SIGNAL).await;
    };
    tokio::select! {
        result = requests => result,
        () = sleep(connected.max_wait.unwrap_or(Duration::MAX)) => Err(Error::Late.into()),
        () = interrupted => Err(Failure::new(ERROR, "context canceled")),
    }
}

/// Waits until a key is deleted, at the revision `from` or later.
async fn deletion(client: &Client, key: &Bytes, from: i64) -> Result<(), Failure> {
    let watch =
        WatchCreateRequest { key: key.clone(), start_revision: from, ..WatchCreateRequest::default() };
    let mut watch = Watch::new(client, watch, false);
    loop {
        let notice =
            watch.next().await.ok_or_else(|| Failure::new(ERROR, "lost watcher waiting for delete"))?;
        if let Some(error) = notice.error {
            return Err(Failure::new(ERROR, error));
        }
        if notice.events.iter().any(|event| event.r#type() == EventType::Delete) {
            return Ok(());
        }
    }
}

fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

pub(crate) async fn lock(mut call: Call) -> Result<(), Failure> {
    let Some((name, run)) = call.args.split_first() else {
        return Err(Failure::args("lock takes a lock name argument and an optional command to execute"));
    };
    let name = name.clone();
    let run = run.to_vec();
    let ttl = call.flags.int("ttl");
    let connected = call.connect_waiting().await?;
    let client = &connected.client;
    let mut session = Session::start(client, if ttl > 0 { ttl } else { ELECTION_TTL }).await?;
    let mut signals = Signals::catch()?;
    let candidate = Candidate::enter_or_give_up(client, &name, "", &session, &mut signals).await?;
    let response = candidate.wait_or_withdraw(&connected, &mut signals).await?;
    let revision = response.header.map_or(0, |header| header.revision);
    // `is_etcdctl_alias` is true for `cairn lock`, which notices that its key was deleted. It is false for
    // `etcdctl lock`, which does not notice that, like etcd's own command.
    let notices_loss = is_etcdctl_alias(call.command());
    let Some((program, args)) = run.split_first() else {
        connected.show(&Printable::Get(&response))?;
        let deleted = notices_loss.then_some((revision, "the lock is lost"));
        return candidate.hold(&connected, session, signals, deleted, "session expired").await;
    };
    let mut command = std::process::Command::new(program);
    command
        .args(args)
        .stdin(std::process::Stdio::null())
        .env("ETCD_LOCK_KEY", String::from_utf8_lossy(&candidate.key).as_ref())
        .env("ETCD_LOCK_REV", revision.to_string());
    let ended = match notices_loss {
        // etcdctl does not notice the loss of the lock, and lets the job continue without it.
        false => tokio::process::Command::from(command).status().await,
        true => match Job::start(&mut command) {
            Ok(mut job) => tokio::select! {
                biased;
                ended = job.wait() => ended,
                cause = candidate.loss(client, &mut session, revision) => {
                    let outcome = stop(job, program).await;
                    session.give_up(client).await;
                    return Err(Failure::new(ERROR, format!("the lock is lost: {cause}. {outcome}")));
                }
            },
            Err(error) => Err(error),
        },
    };
    let withdrawn = match notices_loss {
        true => candidate.withdraw_if_held(&connected).await,
        false => candidate.withdraw(&connected).await,
    };
    match ended {
        Ok(status) if status.success() => withdrawn,
        Ok(status) => {
            let code = status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX);
            Err(Failure::new(code, exit_message(status)))
        }
        Err(error) => Err(Failure::new(ERROR, spawn_error(program, &error))),
    }
}

/// Stops a job, and returns the sentence that reports the result.
async fn stop(job: Job, program: &str) -> String {
    let left = Vec::from_iter(job.stop().await.into_iter().map(|pid| pid.as_raw_nonzero().to_string()));
    match left.is_empty() {
        true => format!("The job {program} was stopped"),
        false => format!("These processes of the job {program} could not be stopped: {}", left.join(", ")),
    }
}

pub(crate) async fn elect(mut call: Call) -> Result<(), Failure> {
    let listen = call.flags.is_set("listen");
    let args = call.args.clone();
    let notices_loss = is_etcdctl_alias(call.command());
    match &args[..] {
        [name] if listen => observe(&call.connect_waiting().await?, name).await,
        [_] => Err(Failure::args("no proposal argument but -l not set")),
        [_, _] if listen => Err(Failure::args("proposal given but -l is set")),
        [name, proposal] => campaign(&call.connect_waiting().await?, name, proposal, notices_loss).await,
        _ => Err(Failure::args("elect takes one election name argument and an optional proposal argument")),
    }
}

async fn campaign(
    connected: &Connected,
    name: &str,
    proposal: &str,
    notices_loss: bool,
) -> Result<(), Failure> {
    let client = &connected.client;
    let session = Session::start(client, ELECTION_TTL).await?;
    let mut signals = Signals::catch()?;
    let candidate = Candidate::enter_or_give_up(client, name, proposal, &session, &mut signals).await?;
    let won = candidate.wait_or_withdraw(connected, &mut signals).await?;
    connected.show(&Printable::Get(&won))?;
    let deleted =
        notices_loss.then_some((won.header.map_or(0, |header| header.revision), "the leadership is lost"));
    candidate.hold(connected, session, signals, deleted, "elect: session expired").await
}

/// Prints the leader, and each new one.
async fn observe(connected: &Connected, name: &str) -> Result<(), Failure> {
    let mut signals = Signals::catch()?;
    tokio::select! {
        ended = follow_leaders(connected, name) => ended,
        () = signals.recv() => Ok(()),
    }
}

async fn follow_leaders(connected: &Connected, name: &str) -> Result<(), Failure> {
    let client = &connected.client;
    let prefix = Bytes::from(format!("{name}/"));
    let lost = || Failure::new(ERROR, "elect: observer lost");
    let first = RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(&prefix),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    };
    loop {
        let mut leader = client.call(first.clone(), None).await?;
        let revision = leader.header.as_ref().map_or(0, |header| header.revision);
        let watch = match leader.kvs.first() {
            Some(kv) => WatchCreateRequest {
                key: kv.key.clone(),
                start_revision: revision + 1,
                ..WatchCreateRequest::default()
            },
            // There is no leader. The first key that is created below the name will be the new leader's.
            None => WatchCreateRequest {
                key: prefix.clone(),
                range_end: prefix_end(&prefix),
                start_revision: revision + 1,
                ..WatchCreateRequest::default()
            },
        };
        let has_leader = !leader.kvs.is_empty();
        if has_leader {
            // etcdctl prints only the leader's key, without the range's count.
            leader.count = 0;
            leader.more = false;
            connected.show(&Printable::Get(&leader))?;
        }
        let mut watch = Watch::new(client, watch, false);
        'led: loop {
            let notice = watch.next().await.filter(|notice| !notice.canceled).ok_or_else(lost)?;
            for event in notice.events {
                if !has_leader || event.r#type() == EventType::Delete {
                    break 'led;
                }
                let header = Some(notice.header);
                let changed =
                    RangeResponse { header, kvs: event.kv.into_iter().collect(), ..Default::default() };
                connected.show(&Printable::Get(&changed))?;
            }
        }
    }
}
