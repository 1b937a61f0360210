//! The clients whose requests were refused recently, for operators.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::budget::Client;

/// The most connections that are remembered.
const CONNECTIONS: usize = 64;

/// A connection whose requests were refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The address of the client.
    pub address: String,
    /// The client's user; empty if there is none or it was not known yet.
    pub user: String,
    /// The number of refused requests.
    pub requests: u64,
    /// The number of calls of [`Refusals::tick`] since this connection's last refusal.
    age: u32,
}

/// The connections that were refused last, the most recent first.
#[derive(Default)]
pub struct Refusals(Mutex<VecDeque<Refused>>);

impl Refusals {
    pub(crate) fn record(&self, client: &Client) {
        let mut all = self.0.lock();
        let address = client.connection.address();
        let known = all.iter().position(|one| one.address == address && one.user == client.user);
        let mut refused = known.and_then(|at| all.remove(at)).unwrap_or_else(|| Refused {
            address: address.to_owned(),
            user: client.user.clone(),
            requests: 0,
            age: 0,
        });
        (refused.requests, refused.age) = (refused.requests + 1, 0);
        all.push_front(refused);
        all.truncate(CONNECTIONS);
    }

    /// Marks the end of an interval, and forgets the connections that had no refusal in the last `max_age`
    /// intervals.
    pub fn tick(&self, max_age: u32) {
        self.0.lock().retain_mut(|one| {
            one.age += 1;
            one.age <= max_age
        });
    }

    /// The connections that are remembered.
    pub fn recent(&self) -> Vec<Refused> {
        self.0.lock().iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Class, Connection};

    #[test]
    fn refusals_are_counted_by_connection_bounded_and_forgotten() {
        let refusals = Refusals::default();
        let refuse = |port: usize| {
            let connection = Connection::new(format!("host:{port}"));
            refusals.record(&Client { connection, user: String::new(), class: Class::Normal });
        };
        let counts = || Vec::from_iter(refusals.recent().iter().map(|one| one.requests));
        for port in 1..1_000 {
            refuse(port);
            refuse(0);
        }
        assert_eq!((counts().len(), counts()[0]), (CONNECTIONS, 999));
        refusals.tick(1);
        refuse(0);
        refusals.tick(1);
        assert_eq!(counts(), [1_000]);
        refusals.tick(1);
        assert!(counts().is_empty());
    }
}
