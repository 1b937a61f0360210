//! Reports the memory budget to operators: its size, and the clients whose requests wait or were refused.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use admission::{Mode, Resource};
use api::cairnpb::{BudgetClient, MemoryBudget};
use server::Member;

/// The most clients in a report. A client is an address with a user.
const CLIENTS: usize = 10;

/// Waiting requests are reported as a problem only if there are at least this many. A few requests wait
/// whenever there are more long reads than threads for them.
const MANY_WAITING: i64 = 10;

fn signed(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

pub(super) fn of(member: &Member) -> MemoryBudget {
    let memory = member.memory();
    let budget = member.memory().budget();
    let mode = match member.config().overload {
        Mode::Enforce => "enforce",
        Mode::Report => "report",
        Mode::Off => "off",
    };
    let mut report = MemoryBudget {
        mode: mode.to_owned(),
        limit: signed(memory.limit().unwrap_or(0)),
        // The budget's mark is the memory use above which memory counts as short.
        capacity: signed(budget.mark()),
        // The number of responses that were canceled because their clients did not read.
        canceled: signed(memory.stalled_readers()),
        ..MemoryBudget::default()
    };
    // For each address and user: the requests that wait, and those that were refused.
    let mut clients: BTreeMap<(String, String), (i64, i64)> = BTreeMap::new();
    for resource in Resource::ALL {
        let usage = budget.usage(resource);
        report.reserved += if resource.is_memory() { signed(usage.used) } else { 0 };
        report.waiting += signed(usage.waiting);
        report.delayed += signed(usage.delayed);
        report.refused += signed(usage.refused);
        for one in budget.waiting(resource) {
            clients.entry((one.address, one.user)).or_default().0 += signed(one.requests);
        }
    }
    for one in budget.refusals().recent() {
        clients.entry((one.address, one.user)).or_default().1 += signed(one.requests);
    }
    let client = |((address, user), (waiting, refused))| BudgetClient { address, user, waiting, refused };
    report.clients = clients.into_iter().map(client).collect();
    report.clients.sort_by_key(|client| Reverse(client.waiting + client.refused));
    report.clients.truncate(CLIENTS);
    report
}

/// One message if requests were refused recently, and one if many are waiting.
pub(super) fn advice(budget: &MemoryBudget) -> impl Iterator<Item = String> {
    let name = |client: &BudgetClient| match client.user.as_str() {
        "" => client.address.clone(),
        user => format!("{} (user {user})", client.address),
    };
    let most = |count: fn(&BudgetClient) -> i64| {
        budget.clients.iter().filter(|client| count(client) > 0).max_by_key(|client| count(client))
    };
    let refused = most(|client| client.refused).map(|client| {
        format!("In the last ten minutes, requests of {} were refused for lack of memory.", name(client))
    });
    let waiting = most(|client| client.waiting).filter(|_| budget.waiting >= MANY_WAITING).map(|client| {
        let all = budget.waiting;
        let own = client.waiting;
        format!("{all} requests wait for memory or for their turn, {own} of them from {}.", name(client))
    });
    refused.into_iter().chain(waiting)
}
