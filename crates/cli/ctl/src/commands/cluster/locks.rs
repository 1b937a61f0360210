//! `locks`: who holds the locks and leads the elections, and who waits.

use std::collections::BTreeMap;

use api::cairnpb::{Author, LocksRequest, LocksResponse, Waiter};
use bytes::Bytes;
use go_compat::flags::Kind;
use go_compat::text;

use crate::base::command::{Call, Command, Run, group};
use crate::base::failure::Failure;
use crate::base::flags::flag;
use crate::base::human;
use crate::base::output::{self, Format, line};
use crate::base::table::Table;
use crate::connection::cluster::Cluster;
use crate::connection::link::failure;
use crate::reading::authors::ReplicaAuthors;

const HELP: &str = r#"Lists the locks and elections whose names begin with a prefix: first the holder
or leader of each, and then the clients that wait, in their order.

SINCE is when the holder got the lock, or when a waiter asked for it. TTL is
what is left of the client's lease. To free a lock at once, revoke that lease
with `cairn lease revoke`; its holder may still be working then."#;

pub(super) const COMMAND: Command = Command {
    usage: "locks [prefix]",
    group: group::CLUSTER,
    short: "Shows who holds each lock or election, and who waits",
    long: HELP,
    flags: &[flag("limit", Kind::Uint32, "1000", "maximum number of locks, up to 10000")],
    run: Some(Run::Client(|call| Box::pin(locks(call)))),
    ..Command::NONE
};

async fn locks(mut call: Call) -> Result<(), Failure> {
    let prefix = match &call.args[..] {
        [] => Bytes::new(),
        [prefix] => text::bytes(prefix),
        _ => return Err(Failure::args("locks accepts one prefix, or none for all locks")),
    };
    let limit = u32::try_from(call.flags.uint("limit")).unwrap_or(u32::MAX);
    let request = LocksRequest { prefix, limit };
    let cluster = Cluster::connect(&mut call).await?;
    let mut found = cluster.send(request.clone()).await.map_err(failure)?;
    // A waiter's author is the client that wrote the waiter's key, and only the server that served that write
    // knows it. The responding member collects the authors from the other servers, and lists those that it
    // could not query in `unreachable`. This command queries the replicas in that list itself.
    for other in ReplicaAuthors::new(&cluster).send(&mut found.unreachable, request).await {
        let known = other.locks.into_iter().flat_map(|lock| lock.waiters).filter(|one| one.author.is_some());
        let mut authors = BTreeMap::from_iter(known.map(|one| (one.create_revision, one.author)));
        for waiter in waiters(&mut found).filter(|one| one.author.is_none()) {
            waiter.author = authors.remove(&waiter.create_revision).flatten();
        }
    }
    // The values are not shown, because a candidate of an election can proclaim anything, even a secret.
    waiters(&mut found).for_each(|waiter| waiter.value.clear());
    if found.locks.is_empty() && cluster.output.format == Format::Simple {
        line("No locks are held.")?;
    } else {
        table(&found).show(&cluster.output, || output::message("cairnpb.LocksResponse", &found))?;
    }
    if found.more {
        eprintln!("There are more locks. Give a longer prefix, or raise --limit.");
    }
    if waiters(&mut found).any(|one| one.author.is_none()) {
        found
            .unreachable
            .iter()
            .for_each(|one| eprintln!("Cannot get the clients that use {}", human::one_line(one)));
    }
    cluster.finish()
}

fn waiters(found: &mut LocksResponse) -> impl Iterator<Item = &mut Waiter> {
    found.locks.iter_mut().flat_map(|lock| &mut lock.waiters)
}

fn table(found: &LocksResponse) -> Table {
    let mut table = Table::new(&[" name", " state", " since", " lease", "ttl", " client"]);
    for lock in &found.locks {
        for (place, waiter) in lock.waiters.iter().enumerate() {
            table.rows.push(vec![
                human::key(&lock.name),
                if place == 0 { "holder".to_owned() } else { format!("waiting ({place})") },
                human::time(if place == 0 { lock.acquired_time } else { waiter.time }),
                format!("{:016x}", waiter.lease),
                if waiter.ttl < 0 { "-".to_owned() } else { format!("{}s", waiter.ttl) },
                waiter.author.as_ref().map_or("unknown".to_owned(), client),
            ]);
        }
    }
    table
}

/// Describes a client, for example as `ann from 10.0.0.7 (grpc-go/1.71.0)`.
fn client(Author { user, address, user_agent }: &Author) -> String {
    let who = Vec::from_iter([user, address].into_iter().map(String::as_str).filter(|part| !part.is_empty()));
    let agent = user_agent.split(' ').next().filter(|agent| !agent.is_empty());
    let agent = agent.map(|agent| format!(" ({agent})")).unwrap_or_default();
    human::one_line((who.join(" from ") + &agent).trim_start())
}
