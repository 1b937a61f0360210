//! What the log says about the one user whose permission and password change during a run.

use std::collections::BTreeMap;

use api::etcdserverpb::InternalRaftRequest;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

/// The name of the user, and of its role.
pub(crate) const USER: &str = "ann";

/// The state of the user after an entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserState {
    pub(crate) is_auth_enabled: bool,
    pub(crate) is_permitted: bool,
    /// No password is used twice.
    pub(crate) password: String,
}

/// The state of the user after each entry that changed it.
pub(crate) struct PermissionHistory(BTreeMap<u64, UserState>);

impl PermissionHistory {
    pub(crate) fn new() -> PermissionHistory {
        PermissionHistory(BTreeMap::from([(0, UserState::default())]))
    }

    /// The state after the last entry.
    pub(crate) fn current(&self) -> &UserState {
        self.0.values().next_back().expect("there is one at 0")
    }

    /// The state after the entry `index`, and all later ones.
    pub(crate) fn since(&self, index: u64) -> impl Iterator<Item = &UserState> {
        let first = self.0.range(..=index).next_back().map_or(0, |(first, _)| *first);
        self.0.range(first..).map(|(_, state)| state)
    }

    /// Records an entry that was applied with success.
    pub(crate) fn record(&mut self, index: u64, request: &InternalRaftRequest) {
        let added = request.auth_user_add.as_ref().filter(|add| add.name == USER);
        let changed = request.auth_user_change_password.as_ref().map(|change| &change.hashed_password);
        let state = if let Some(hash) = added.map(|add| &add.hashed_password).or(changed) {
            // A simulated password is its own hash.
            let password = BASE64_STANDARD.decode(hash).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            UserState { password: password.unwrap_or_default(), ..self.current().clone() }
        } else if request.auth_enable.is_some() {
            UserState { is_auth_enabled: true, ..self.current().clone() }
        } else if request.auth_role_grant_permission.is_some() {
            UserState { is_permitted: true, ..self.current().clone() }
        } else if request.auth_role_revoke_permission.is_some() {
            UserState { is_permitted: false, ..self.current().clone() }
        } else {
            return;
        };
        self.0.insert(index, state);
    }
}
