//! Cancels open watches whose users may no longer read their keys.
//!
//! Each shard knows the users of its watch streams. After a change of users or roles it checks all streams
//! once, which is a *round* here. A round proceeds in steps, so that other clients are served in between. A
//! stream sends nothing until it has been checked, so no event follows the loss of a permission. The watchers
//! of a stream are checked only if the set of keys that its user may read has changed.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::task::Waker;

use auth::{Auth, Identity, Readable};
use watch::{Hub, StreamId};

/// The cancel reason of a watch that has lost its permission, in the format in which Go prints a gRPC status.
const REVOKED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// How many streams and watchers are checked in one step, which takes less than a millisecond.
const STEP: usize = 1_000;

/// How many watchers are checked at once for a stream that has something to send. A stream with more watchers
/// waits for the round to reach it.
const STEP_BEFORE_SENDING: usize = 100;

/// The users of one shard's watch streams, and the progress of the current round.
pub struct WatchRights {
    reason: Arc<str>,
    /// The value of [`Auth::changes`], the counter of changes to users and roles, when the last round began.
    seen: u64,
    /// The number of streams that the round has not checked yet. They are the streams after `last` in ID
    /// order, wrapping around at the end.
    left: usize,
    /// The stream whose check was completed last.
    last: Option<StreamId>,
    users: BTreeMap<Identity, User>,
    streams: BTreeMap<StreamId, OpenStream>,
}

struct User {
    /// The value of [`Auth::changes`] when `readable` was determined.
    seen: u64,
    readable: Readable,
    /// The number of the user's streams.
    streams: usize,
}

/// A stream with watchers.
struct OpenStream {
    user: Identity,
    /// The user's readable keys, against which this stream was last checked or is being checked.
    readable: Readable,
    /// The ID of the first watcher that has not been checked against `readable` yet; `None` if all have.
    unchecked: Option<i64>,
    /// The task to wake once all watchers are checked, because it has something to send.
    waker: Option<Waker>,
}

impl Default for WatchRights {
    fn default() -> Self {
        let users = BTreeMap::new();
        let streams = BTreeMap::new();
        Self { reason: Arc::from(REVOKED), seen: 0, left: 0, last: None, users, streams }
    }
}

impl WatchRights {
    /// Begins another round if users or roles have changed. [`WatchRights::continue_round`] then performs it.
    pub fn begin_round(&mut self, auth: &Auth) {
        let changes = auth.changes();
        if self.seen != changes {
            (self.seen, self.left) = (changes, self.streams.len());
        }
    }

    /// Whether streams are left to check.
    pub fn has_more(&self) -> bool {
        self.left > 0
    }

    /// Checks some more streams, and cancels watchers that are no longer permitted.
    pub fn continue_round(&mut self, auth: &Auth, hub: &mut Hub, revision: i64) {
        let mut budget = STEP;
        while self.left > 0 && budget > 0 {
            let after_last = (self.last.map_or(Unbounded, Excluded), Unbounded);
            let next = self.streams.range(after_last).next().or_else(|| self.streams.first_key_value());
            let Some((&stream, _)) = next else {
                self.left = 0;
                return;
            };
            if !self.check(auth, hub, stream, &mut budget, revision) {
                return;
            }
            (self.last, self.left) = (Some(stream), self.left - 1);
        }
    }

    /// Whether a stream may send what it has: all of its watchers are permitted. If that is not known yet,
    /// `waker` is woken once it is.
    pub fn may_send(
        &mut self,
        auth: &Auth,
        hub: &mut Hub,
        stream: StreamId,
        revision: i64,
        waker: &Waker,
    ) -> bool {
        // Planted: revoked-watch-continues.
        let may_send = planted::is("revoked-watch-continues")
            || self.check(auth, hub, stream, &mut { STEP_BEFORE_SENDING }, revision);
        if !may_send && let Some(open) = self.streams.get_mut(&stream) {
            open.waker = Some(waker.clone());
        }
        may_send
    }

    /// Whether [`WatchRights::may_send`] would be true for all streams.
    pub fn is_settled(&self, auth: &Auth) -> bool {
        self.left == 0 && self.seen == auth.changes()
    }

    /// Continues the check of a stream's watchers, and returns true once it is complete. `budget` is the
    /// number of streams and watchers that may still be checked in this step, and is unrelated to the memory
    /// budget.
    fn check(
        &mut self,
        auth: &Auth,
        hub: &mut Hub,
        stream: StreamId,
        budget: &mut usize,
        revision: i64,
    ) -> bool {
        *budget -= 1;
        let Some(open) = self.streams.get_mut(&stream) else { return true };
        let Some(user) = self.users.get_mut(&open.user) else { return true };
        let readable = user.readable(auth, &open.user);
        if !readable.is_same(&open.readable) {
            (open.readable, open.unchecked) = (readable.clone(), Some(i64::MIN));
        }
        if let Some(from) = open.unchecked {
            let permits = |range: &_| readable.covers_range(range);
            // Cancels the watchers from the ID `from` on that are not permitted. Returns the ID at which to
            // continue if the budget runs out.
            open.unchecked = hub.revoke(stream, from, budget, permits, &self.reason, revision);
        }
        if open.unchecked.is_none()
            && let Some(waker) = open.waker.take()
        {
            waker.wake();
        }
        open.unchecked.is_none()
    }

    /// Sets the user who owns the watchers of a stream. Returns the keys that the user may read.
    pub fn set_user(&mut self, auth: &Auth, stream: StreamId, identity: Identity) -> Readable {
        if self.streams.get(&stream).is_none_or(|open| open.user != identity) {
            // If the stream had another user, its watchers must be checked against the new one.
            let had_other = self.remove(stream);
            let new = || User::new(auth, &identity);
            let user = self.users.entry(identity.clone()).or_insert_with(new);
            user.streams += 1;
            let readable = user.readable(auth, &identity).clone();
            let unchecked = had_other.then_some(i64::MIN);
            let open = OpenStream { user: identity.clone(), readable, unchecked, waker: None };
            self.streams.insert(stream, open);
            self.left = match had_other {
                true => self.streams.len(),
                // The new stream may sort before streams that the current round has not checked yet, so the
                // round must visit one more.
                false => self.left + usize::from(self.left > 0),
            };
        }
        self.users.get_mut(&identity).map_or(Readable::None, |user| user.readable(auth, &identity).clone())
    }

    /// Forgets a stream. False if it is unknown.
    pub fn remove(&mut self, stream: StreamId) -> bool {
        let Some(OpenStream { user: identity, .. }) = self.streams.remove(&stream) else { return false };
        if let Some(user) = self.users.get_mut(&identity) {
            user.streams -= 1;
            if user.streams == 0 {
                self.users.remove(&identity);
            }
        }
        true
    }
}

impl User {
    fn new(auth: &Auth, identity: &Identity) -> Self {
        // The counter is read first, so that a change between the two reads causes the keys to be determined
        // again.
        let seen = auth.changes();
        Self { seen, readable: auth.read(|store| store.readable(identity)), streams: 0 }
    }

    /// The keys that the user may read now.
    fn readable(&mut self, auth: &Auth, identity: &Identity) -> &Readable {
        if self.seen != auth.changes() {
            *self = Self { streams: self.streams, ..Self::new(auth, identity) };
        }
        &self.readable
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use api::authpb::{Permission, permission::Type};
    use api::etcdserverpb::{
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    };
    use api::key_range::KeyRange;
    use auth::{Caller, Store};

    use super::*;

    fn add_user(auth: &Auth, name: &str, role: &str) {
        let add = AuthUserAddRequest {
            name: name.to_owned(),
            hashed_password: "aGFzaA==".to_owned(),
            ..Default::default()
        };
        auth.change(|store| {
            store.add_user(&add).unwrap();
            store.grant_role(name, role).unwrap();
        });
    }

    fn grant(auth: &Auth, role: &str, key: &'static str) {
        let perm = Permission { perm_type: Type::Read.into(), key: key.into(), range_end: "".into() };
        let grant = AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
        auth.change(|store| store.grant_permission(&grant)).unwrap();
    }

    struct Nothing;

    impl watch::History for Nothing {
        fn events(
            &self,
            _: i64,
            _: i64,
            _: usize,
            _: &mut dyn FnMut(&[u8]) -> bool,
        ) -> Result<watch::Chunk, watch::HistoryError> {
            unreachable!("all are synced")
        }
        fn previous(&self, _: &watch::Events) -> Result<Box<dyn watch::Previous>, watch::HistoryError> {
            unreachable!("no watcher wants previous pairs")
        }
        fn compact_revision(&self) -> i64 {
            -1
        }
    }

    fn check_all(rights: &mut WatchRights, auth: &Auth, hub: &mut Hub) {
        rights.begin_round(auth);
        while rights.has_more() {
            rights.continue_round(auth, hub, 1);
        }
        assert!(rights.is_settled(auth));
    }

    fn revoke(auth: &Auth, role: &str, key: &'static str) {
        let revoke =
            AuthRoleRevokePermissionRequest { role: role.into(), key: key.into(), range_end: "".into() };
        auth.change(|store| store.revoke_permission(&revoke)).unwrap();
    }

    /// Puts of other clients are applied between two steps.
    #[test]
    fn many_watches_are_revoked_in_steps_without_leaking_events() {
        const WATCHES: usize = 10 * STEP;
        let auth = Auth::new(Store::default(), Duration::from_secs(300));
        auth.change(|store| store.add_role("reads")).unwrap();
        for key in ["a", "b"] {
            grant(&auth, "reads", key);
        }
        add_user(&auth, "root", "root");
        add_user(&auth, "ann", "reads");
        auth.change(Store::enable).unwrap();
        let mut hub = Hub::new(1);
        let mut rights = WatchRights::default();
        let waker = Waker::noop();
        let stream = hub.open_stream();
        let caller = || Ok(Caller { user: "ann".into(), revision: auth.revision() });
        rights.set_user(&auth, stream, auth.identify(false, caller).unwrap());
        for number in 0..WATCHES {
            let key = if number.is_multiple_of(2) { "a" } else { "b" };
            hub.create(stream, watch::WatchRequest::new(KeyRange::Key(key.into())), 1);
        }
        check_all(&mut rights, &auth, &mut hub);

        revoke(&auth, "reads", "a");
        assert!(!rights.is_settled(&auth) && !rights.may_send(&auth, &mut hub, stream, 1, waker));
        rights.begin_round(&auth);
        let mut steps = 0;
        let mut before = hub.counts().watchers;
        while rights.has_more() {
            let may_send = rights.may_send(&auth, &mut hub, stream, 1, waker);
            assert!(!may_send || hub.counts().watchers == WATCHES / 2, "some are not looked at");
            rights.continue_round(&auth, &mut hub, 1);
            let now = hub.counts().watchers;
            assert!(before - now <= (STEP + STEP_BEFORE_SENDING) / 2, "{before} and then {now}");
            (steps, before) = (steps + 1, now);
        }
        assert!(steps > 5, "{steps} steps");
        assert!(rights.may_send(&auth, &mut hub, stream, 1, waker));
        assert_eq!(hub.counts().watchers, WATCHES / 2, "those of the other key go on");
    }

    /// A hundred thousand watches of a thousand users. The cost of a change must not depend on the watches
    /// that it does not affect.
    #[test]
    fn only_the_streams_of_affected_users_are_touched_by_a_change() {
        const STREAMS: usize = 100_000;
        const USERS: usize = 1_000;
        let auth = Auth::new(Store::default(), Duration::from_secs(300));
        auth.change(|store| {
            store.add_role("many").unwrap();
            store.add_role("one").unwrap();
        });
        grant(&auth, "many", "a");
        grant(&auth, "one", "a");
        add_user(&auth, "root", "root");
        (0..USERS)
            .for_each(|user| add_user(&auth, &format!("u{user}"), if user == 0 { "one" } else { "many" }));
        auth.change(Store::enable).unwrap();

        let mut hub = Hub::new(1);
        let mut rights = WatchRights::default();
        let mut streams = Vec::new();
        for number in 0..STREAMS {
            let stream = hub.open_stream();
            let caller = || Ok(Caller { user: format!("u{}", number % USERS), revision: auth.revision() });
            let readable = rights.set_user(&auth, stream, auth.identify(false, caller).unwrap());
            assert!(readable.covers(b"a", b"") && !readable.covers(b"b", b""));
            hub.create(stream, watch::WatchRequest::new(KeyRange::Key("a".into())), 1);
            streams.push(stream);
        }
        let mut woken = Vec::new();
        check_all(&mut rights, &auth, &mut hub);
        hub.take_woken(&mut woken);
        assert_eq!(woken.len(), STREAMS, "all were created");
        for stream in &streams {
            while hub.next(*stream, &Nothing).unwrap().is_some() {}
        }

        grant(&auth, "many", "b");
        add_user(&auth, "new", "one");
        assert!(!rights.is_settled(&auth));
        check_all(&mut rights, &auth, &mut hub);
        woken.clear();
        hub.take_woken(&mut woken);
        assert_eq!((woken.len(), hub.counts().watchers), (0, STREAMS));

        revoke(&auth, "one", "a");
        check_all(&mut rights, &auth, &mut hub);
        hub.take_woken(&mut woken);
        assert_eq!((woken.len(), hub.counts().watchers), (STREAMS / USERS, STREAMS - STREAMS / USERS));
        let end = hub.next(woken[0], &Nothing).unwrap().unwrap().to_message();
        assert!(end.canceled && end.cancel_reason == REVOKED, "{end:?}");
    }
}
