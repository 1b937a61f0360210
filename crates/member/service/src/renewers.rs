//! Remembers which client last renewed each lease through this member. This identifies the holder of a lock
//! when the record of who wrote the lock's key was lost in a restart.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::cairnpb::Author;
use parking_lot::Mutex;

use crate::CallObserver;

/// How many leases are remembered. When the map is full it is cleared, and each lease in use is recorded
/// again at its next renewal.
const MAX_LEASES: usize = 30_000;

/// The most characters of a user name that are remembered.
const NAME_LENGTH: usize = 64;

/// The user and the address of the last renewal of each lease.
#[derive(Default)]
pub struct Renewers(Mutex<BTreeMap<i64, (String, Option<IpAddr>)>>);

impl Renewers {
    pub(crate) fn record(&self, leases: &[i64], caller: &dyn CallObserver) {
        let (_, mut user) = caller.client();
        let address = caller.address().map(|address| address.ip());
        user.truncate(user.char_indices().nth(NAME_LENGTH).map_or(user.len(), |(at, _)| at));
        let mut known = self.0.lock();
        if known.len() >= MAX_LEASES {
            known.clear();
        }
        known.extend(leases.iter().map(|&lease| (lease, (user.clone(), address))));
    }

    /// The client that last renewed each of `leases`. Leases without a remembered renewal are left out.
    pub fn of(&self, leases: &[i64]) -> BTreeMap<i64, Author> {
        let known = self.0.lock();
        let author = |lease: &i64| {
            let (user, address) = known.get(lease)?.clone();
            let address = address.map(|ip| ip.to_canonical().to_string()).unwrap_or_default();
            Some((*lease, Author { user, address, user_agent: String::new() }))
        };
        leases.iter().filter_map(author).collect()
    }
}
