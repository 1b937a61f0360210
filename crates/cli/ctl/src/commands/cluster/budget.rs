//! The memory budgets of the members, as `status` and `top` show them.
//!
//! A request reserves memory from its member's budget, and waits or is refused if there is not enough. A
//! budget's `limit` is the memory of the whole process, and its `capacity` is the part that requests can
//! reserve.

use std::cmp::Reverse;

use api::cairnpb::MemoryBudget;
use go_compat::json_string;

use crate::base::human;
use crate::base::output;
use crate::base::table::Table;

/// The most clients that are listed.
const MAX_CLIENTS: usize = 10;

/// The budgets by the name of their member. Members that run etcd have none.
#[derive(Default)]
pub(super) struct Budgets(pub(super) Vec<(String, MemoryBudget)>);

impl Budgets {
    /// A table with a row for each member, after an empty line.
    pub(super) fn members(&self) -> String {
        let heads =
            [" member", "memory", "budget", "reserved", "waiting", "delayed", "refused", "canceled", " mode"];
        let row = |(name, budget): &(String, MemoryBudget)| {
            let limit = if budget.limit == 0 { "no limit".to_owned() } else { human::size(budget.limit) };
            let mut row = vec![name.clone(), limit];
            row.extend([budget.capacity, budget.reserved].map(human::size));
            row.extend([budget.waiting, budget.delayed, budget.refused, budget.canceled].map(human::number));
            row.push(human::one_line(&budget.mode));
            row
        };
        paragraph(&Table { rows: self.0.iter().map(row).collect(), ..Table::new(&heads) })
    }

    /// Whether memory is short: a request is waiting for it, or was refused recently. A budget's `clients`
    /// lists only the clients with such requests.
    pub(super) fn are_short(&self) -> bool {
        self.0.iter().any(|(_, budget)| budget.waiting > 0 || !budget.clients.is_empty())
    }

    /// One line with the sums of all members.
    pub(super) fn summary(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let sum = |field: fn(&MemoryBudget) -> i64| {
            self.0.iter().map(|(_, budget)| field(budget)).fold(0, i64::saturating_add)
        };
        format!(
            "Memory budget: {} of {} reserved, {} waiting, {} refused\n",
            human::size(sum(|budget| budget.reserved)),
            human::size(sum(|budget| budget.capacity)),
            human::number(sum(|budget| budget.waiting)),
            human::number(sum(|budget| budget.refused)),
        )
    }

    /// A table of the clients that wait or were refused recently, after an empty line.
    pub(super) fn clients(&self) -> String {
        let mut all = Vec::new();
        for (name, budget) in &self.0 {
            all.extend(budget.clients.iter().map(|client| (name, client)));
        }
        all.sort_by_key(|(_, client)| Reverse(client.waiting.saturating_add(client.refused)));
        let rows = all.into_iter().take(MAX_CLIENTS).map(|(name, client)| {
            let user =
                if client.user.is_empty() { String::new() } else { format!(" (user {})", client.user) };
            let who = human::one_line(&format!("{}{user}", client.address));
            vec![name.clone(), human::number(client.waiting), human::number(client.refused), who]
        });
        paragraph(&Table {
            rows: rows.collect(),
            ..Table::new(&[" member", "waiting", "refused", " client"])
        })
    }

    /// The budgets as a JSON array, with one object for each member.
    pub(super) fn json(&self) -> String {
        let each = self.0.iter().map(|(name, budget)| {
            let budget = output::message("cairnpb.MemoryBudget", budget);
            format!("{{\"member\":{},\"budget\":{budget}}}", json_string(name))
        });
        format!("[{}]", each.collect::<Vec<_>>().join(","))
    }
}

/// Formats a table after an empty line. A table without rows gives an empty string.
fn paragraph(table: &Table) -> String {
    if table.rows.is_empty() { String::new() } else { format!("\n{}", table.plain()) }
}
