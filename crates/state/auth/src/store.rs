//! Users, roles and permissions, which are replicated state.
//!
//! Invariants:
//! - only log entries change the store, and the result of a change depends only on the state and its
//!   arguments;
//! - a change that takes effect increments the auth revision, and a refused or empty one does not. The
//!   exception is enabling authentication, which leaves the revision as it is;
//! - the stored rows are etcd's. The table `authUsers` has the users by name, and `authRoles` the roles. The
//!   table `auth` has the revision (eight bytes), and whether authentication is on (one byte);
//! - names are [escaped](api::raw_text) in memory, and have their original bytes in rows;
//! - `permitted` is derived from `roles`, and `holders` from `users`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use api::authpb::permission::Type;
use api::authpb::{Permission, Role, User, UserAddOptions};
use api::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest,
};
use api::key_range::KeyRange;
use api::raw_text::{escape, unescape};
use backend::{Table, TableOp};
use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use prost::Message;

use crate::caller::{Access, Caller};
use crate::error::Error;
use crate::identity::{Identity, Readable};
use crate::range::{self, Ranges, is_grantable};
use crate::{ROOT_ROLE, ROOT_USER, user_row};

const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";

/// The auth revision of a new store. In etcd each member writes it at its first start.
const FIRST_REVISION: u64 = 1;

/// Base64 that tolerates non-zero trailing bits, as Go's decoder does.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::RequireCanonical),
);

/// The keys that a role may read and write. Checks look them up by role, so users hold no copies.
#[derive(Clone, Debug)]
struct Permitted {
    /// The `Arc` is replaced only if the set changes. Open watches compare it by pointer, and so are not
    /// checked again needlessly.
    read: Arc<Ranges>,
    write: Ranges,
}

impl Permitted {
    fn of(role: &Role) -> Permitted {
        let of = |kind: Type| {
            // As in etcd, an unknown kind permits nothing.
            let granted = role.key_permission.iter().filter(|permission| {
                permission.perm_type == kind as i32 || permission.perm_type == Type::Readwrite as i32
            });
            Ranges::union(granted.map(|permission| (&permission.key, &permission.range_end)))
        };
        Permitted { read: Arc::new(of(Type::Read)), write: of(Type::Write) }
    }
}

/// Users and roles.
#[derive(Clone)]
pub struct Store {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// The permitted keys of each role. A check looks up each role of its user.
    permitted: HashMap<String, Permitted, foldhash::fast::FixedState>,
    /// The users of each role, so that deleting a role need not visit all users.
    holders: BTreeMap<String, BTreeSet<String>>,
    /// Changes of rows since the last [`Store::take_ops`].
    ops: Vec<TableOp>,
}

/// Omits the users, which contain password hashes.
impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Store { enabled, revision, users, .. } = self;
        write!(f, "Store {{ enabled: {enabled}, revision: {revision}, users: {} }}", users.len())
    }
}

/// Decodes the password hash in a request.
fn stored_hash(encoded: &str) -> Result<Bytes, Error> {
    // Go's decoder ignores line ends.
    let encoded: String = encoded.chars().filter(|letter| !matches!(letter, '\r' | '\n')).collect();
    BASE64.decode(encoded).map(Bytes::from).map_err(|_| Error::NoPasswordUser)
}

fn has_no_password(user: &User) -> bool {
    user.options.is_some_and(|options| options.no_password)
}

fn has_root_role(user: &User) -> bool {
    user.roles.iter().any(|role| role == ROOT_ROLE)
}

impl Default for Store {
    fn default() -> Self {
        Loader::default().finish()
    }
}

impl Store {
    /// Whether authentication is on.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision, which grows with each change of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the changes of rows since the last call.
    pub fn take_ops(&mut self) -> Vec<TableOp> {
        std::mem::take(&mut self.ops)
    }

    // Enabling and disabling authentication.

    /// Enables authentication. Returns false if it was on already.
    ///
    /// # Errors
    /// [`Error::RootUserNotExist`], [`Error::RootRoleNotExist`].
    pub fn enable(&mut self) -> Result<bool, Error> {
        if self.enabled {
            return Ok(false);
        }
        let root = self.users.get(ROOT_USER).ok_or(Error::RootUserNotExist)?;
        if !has_root_role(root) {
            return Err(Error::RootRoleNotExist);
        }
        self.enabled = true;
        self.ops.push(TableOp::put(Table::Auth, ENABLED, Bytes::from_static(&[1])));
        Ok(true)
    }

    /// Disables authentication. Returns false if it was off already.
    pub fn disable(&mut self) -> bool {
        if !self.enabled {
            return false;
        }
        self.enabled = false;
        self.ops.push(TableOp::put(Table::Auth, ENABLED, Bytes::from_static(&[0])));
        self.changed();
        true
    }

    // Users.

    /// Adds a user.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::UserAlreadyExist`], [`Error::NoPasswordUser`].
    pub fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(Error::UserAlreadyExist);
        }
        let options = request.options.unwrap_or(UserAddOptions { no_password: false });
        let password =
            if options.no_password { Bytes::new() } else { stored_hash(&request.hashed_password)? };
        let name = Bytes::copy_from_slice(&unescape(&request.name));
        self.put_user(User { name, password, roles: Vec::new(), options: Some(options) });
        self.changed();
        Ok(())
    }

    /// Deletes a user.
    ///
    /// # Errors
    /// [`Error::InvalidManagement`] for `root` while authentication is on, [`Error::UserNotFound`].
    pub fn delete_user(&mut self, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT_USER {
            return Err(Error::InvalidManagement);
        }
        let user = self.users.remove(name).ok_or(Error::UserNotFound)?;
        release_roles(&mut self.holders, name, &user);
        self.ops.push(TableOp::delete(Table::AuthUsers, user.name));
        self.changed();
        Ok(())
    }

    /// Replaces the hash of a user's password.
    ///
    /// # Errors
    /// [`Error::UserNotFound`], [`Error::NoPasswordUser`].
    pub fn change_password(&mut self, request: &AuthUserChangePasswordRequest) -> Result<(), Error> {
        let user = self.users.get(&request.name).ok_or(Error::UserNotFound)?;
        let password =
            if has_no_password(user) { Bytes::new() } else { stored_hash(&request.hashed_password)? };
        self.put_user(User { password, ..user.clone() });
        self.changed();
        Ok(())
    }

    /// Grants a role to a user. Does nothing if the user has it already.
    ///
    /// # Errors
    /// [`Error::UserNotFound`], [`Error::RoleNotFound`].
    pub fn grant_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        let known = self.users.get(user).ok_or(Error::UserNotFound)?;
        // The role `root` can be granted even if it was never added.
        if role != ROOT_ROLE && !self.roles.contains_key(role) {
            return Err(Error::RoleNotFound);
        }
        let Err(at) = known.roles.binary_search_by(|known| unescape(known).cmp(&unescape(role))) else {
            return Ok(());
        };
        let mut known = known.clone();
        known.roles.insert(at, role.to_owned());
        self.put_user(known);
        self.changed();
        Ok(())
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// [`Error::InvalidManagement`] for the role `root` of the user `root` while authentication is on,
    /// [`Error::UserNotFound`], [`Error::RoleNotGranted`].
    pub fn revoke_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        if self.enabled && user == ROOT_USER && role == ROOT_ROLE {
            return Err(Error::InvalidManagement);
        }
        let known = self.users.get(user).ok_or(Error::UserNotFound)?;
        let without = without_role(known, role).ok_or(Error::RoleNotGranted)?;
        self.put_user(without);
        self.changed();
        Ok(())
    }

    /// A user's roles, in order.
    ///
    /// # Errors
    /// [`Error::UserNotFound`].
    pub fn user_roles(&self, name: &str) -> Result<Vec<String>, Error> {
        Ok(self.users.get(name).ok_or(Error::UserNotFound)?.roles.clone())
    }

    /// The names of all users, in order.
    pub fn users(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    /// An upper bound for the memory of a response, in bytes. With a `role`, the response lists that role's
    /// permissions. With `None`, it lists all users or all roles.
    pub fn list_bytes(&self, role: Option<&str>) -> usize {
        let Some(role) = role else {
            return self
                .users
                .keys()
                .chain(self.roles.keys())
                .map(|name| size_of::<String>() + name.len())
                .sum();
        };
        let permissions = self.roles.get(role).into_iter().flat_map(|role| &role.key_permission);
        permissions.map(|one| size_of::<Permission>() + one.key.len() + one.range_end.len()).sum()
    }

    /// The hashes of all users' passwords.
    pub fn password_hashes(&self) -> impl Iterator<Item = &[u8]> {
        self.users.values().map(|user| &user.password[..]).filter(|hash| !hash.is_empty())
    }

    /// The hash of a user's password; `None` if the user does not exist or has no password.
    pub fn password_hash(&self, name: &str) -> Option<Bytes> {
        self.users.get(name).filter(|user| !has_no_password(user)).map(|user| user.password.clone())
    }

    /// The error of a login with a password that does not match.
    pub fn refusal(&self, name: &str) -> Error {
        if self.users.get(name).is_some_and(has_no_password) {
            Error::NoPasswordUser
        } else {
            Error::AuthFailed
        }
    }

    // Roles.

    /// Adds a role without permissions.
    ///
    /// # Errors
    /// [`Error::RoleEmpty`], [`Error::RoleAlreadyExist`].
    pub fn add_role(&mut self, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(Error::RoleAlreadyExist);
        }
        let role = Role { name: Bytes::copy_from_slice(&unescape(name)), key_permission: Vec::new() };
        self.put_role(name, role);
        self.changed();
        Ok(())
    }

    /// Deletes a role, also from all its users.
    ///
    /// # Errors
    /// [`Error::InvalidManagement`] for `root` while authentication is on, [`Error::RoleNotFound`].
    pub fn delete_role(&mut self, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT_ROLE {
            return Err(Error::InvalidManagement);
        }
        let role = self.roles.remove(name).ok_or(Error::RoleNotFound)?;
        self.permitted.remove(name);
        self.ops.push(TableOp::delete(Table::AuthRoles, role.name));
        let affected: Vec<User> =
            self.holders_of(name).filter_map(|(_, user)| without_role(user, name)).collect();
        for user in affected {
            self.put_user(user);
        }
        self.changed();
        Ok(())
    }

    /// The permissions of a role. The role `root` permits everything.
    ///
    /// # Errors
    /// [`Error::RoleNotFound`].
    pub fn role_permissions(&self, name: &str) -> Result<Vec<Permission>, Error> {
        let role = self.roles.get(name).ok_or(Error::RoleNotFound)?;
        if name == ROOT_ROLE {
            let everything = Permission {
                perm_type: Type::Readwrite.into(),
                key: Bytes::new(),
                range_end: Bytes::from_static(b"\0"),
            };
            return Ok(vec![everything]);
        }
        Ok(role.key_permission.clone())
    }

    /// The names of all roles, in order.
    pub fn roles(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    /// Grants a permission, or changes the kind of an existing one for the same range.
    ///
    /// # Errors
    /// [`Error::PermissionNotGiven`], [`Error::InvalidManagement`] for a range of no keys,
    /// [`Error::RoleNotFound`].
    pub fn grant_permission(&mut self, request: &AuthRoleGrantPermissionRequest) -> Result<(), Error> {
        let permission = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !is_grantable(&permission.key, &permission.range_end) {
            return Err(Error::InvalidManagement);
        }
        let mut role = self.roles.get(&request.name).ok_or(Error::RoleNotFound)?.clone();
        let at = role.key_permission.partition_point(|known| known.key < permission.key);
        // As in etcd, only the first permission with this key is compared.
        match role.key_permission.get_mut(at) {
            Some(known) if known.key == permission.key && known.range_end == permission.range_end => {
                known.perm_type = permission.perm_type;
            }
            _ => {
                // The keys are copied, because slices would keep the whole log entry in memory.
                role.key_permission.push(Permission {
                    perm_type: permission.perm_type,
                    key: Bytes::copy_from_slice(&permission.key),
                    range_end: Bytes::copy_from_slice(&permission.range_end),
                });
                role.key_permission.sort_by(|a, b| a.key.cmp(&b.key));
            }
        }
        self.put_role(&request.name, role);
        self.changed();
        Ok(())
    }

    /// [`Store::grant_permission`] updates only the first permission with the key of `new`. If the role has a
    /// later permission for exactly the range of `new`, which a grant would leave in place, returns the
    /// combined type of all its permissions for that range.
    pub fn permission_kept_by_grant(&self, role: &str, new: &Permission) -> Option<i32> {
        let with_key = self.roles.get(role)?.key_permission.iter().filter(|known| known.key == new.key);
        with_key.clone().skip(1).find(|known| known.range_end == new.range_end)?;
        let kinds = with_key.filter(|known| known.range_end == new.range_end).map(|known| known.perm_type);
        kinds
            .filter(|kind| Type::try_from(*kind).is_ok())
            .reduce(|a, b| if a == b { a } else { Type::Readwrite.into() })
    }

    /// Returns the types of a role's permissions for exactly the range of `new`, if members may disagree on
    /// which permission with that start key comes first. Otherwise the result is empty.
    ///
    /// etcd's sort is unstable for more than 12 permissions, and a member that is converted from etcd
    /// inherits the resulting order. If no member runs etcd (`has_etcd` is false), all members are assumed to
    /// have the same order for a role with at most 12 permissions, so that a grant to such a role does not
    /// cancel the watches of its users. `docs/reference/clusters.md` describes the case in which that
    /// assumption is wrong.
    pub fn permissions_in_unknown_order(&self, role: &str, new: &Permission, has_etcd: bool) -> Vec<i32> {
        const SORTED_STABLY: usize = 12;
        let all = self.roles.get(role).map_or(&[][..], |role| &role.key_permission);
        let with_key = all.iter().filter(|known| known.key == new.key);
        let is_unknown = (has_etcd || all.len() > SORTED_STABLY) && with_key.clone().count() > 1;
        with_key
            .filter(|known| is_unknown && known.range_end == new.range_end)
            .map(|known| known.perm_type)
            .collect()
    }

    /// The number of permissions in all roles of a user.
    pub fn count_permissions(&self, user: &str) -> usize {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        roles.filter_map(|role| self.roles.get(role)).map(|role| role.key_permission.len()).sum()
    }

    /// Revokes a role's permissions for exactly this range.
    ///
    /// # Errors
    /// [`Error::RoleNotFound`], [`Error::PermissionNotGranted`].
    pub fn revoke_permission(&mut self, request: &AuthRoleRevokePermissionRequest) -> Result<(), Error> {
        let mut role = self.roles.get(&request.role).ok_or(Error::RoleNotFound)?.clone();
        let before = role.key_permission.len();
        role.key_permission.retain(|known| known.key != request.key || known.range_end != request.range_end);
        if role.key_permission.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.put_role(&request.role, role);
        self.changed();
        Ok(())
    }

    // Checks.

    /// Checks that a caller may access these keys, given as in a request by a key and a range end.
    ///
    /// # Errors
    /// [`Error::UserEmpty`] without a user, [`Error::OldRevision`], [`Error::PermissionDenied`].
    pub fn check(&self, caller: &Caller, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.covering(caller, access, key, range_end).map(drop)
    }

    /// Checks one key, and returns the first key after it that the caller may not access.
    ///
    /// # Errors
    /// Those of [`Self::check`].
    pub fn next_denied(&self, caller: &Caller, access: Access, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let user = self.covering(caller, access, key, &[])?;
        Ok(user.and_then(|user| range::next_gap(self.ranges_of(user, access), key).cloned()))
    }

    /// Returns the caller's user if its permissions cover these keys, and an error if they do not. `None` if
    /// no permission is needed, because authentication is off or the user has the role `root`.
    fn covering(
        &self,
        caller: &Caller,
        access: Access,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<Option<&User>, Error> {
        if !self.enabled {
            return Ok(None);
        }
        if caller.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if caller.revision < self.revision {
            return Err(Error::OldRevision);
        }
        let user = self.users.get(&caller.user).ok_or(Error::PermissionDenied)?;
        if has_root_role(user) {
            return Ok(None);
        }
        let is_covered = range::cover(self.ranges_of(user, access), key, range_end);
        if is_covered { Ok(Some(user)) } else { Err(Error::PermissionDenied) }
    }

    /// The permissions of each role of a user.
    fn permitted_to<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Permitted> + Clone {
        user.roles.iter().filter_map(|role| self.permitted.get(role))
    }

    fn ranges_of<'a>(&'a self, user: &'a User, access: Access) -> impl Iterator<Item = &'a Ranges> + Clone {
        self.permitted_to(user).map(move |permitted| match access {
            Access::Read => &*permitted.read,
            Access::Write => &permitted.write,
        })
    }

    /// The parts of a range to which a caller has access, in order.
    pub fn permitted(&self, caller: &Caller, access: Access, range: &KeyRange) -> Vec<KeyRange> {
        if self.check_root(caller).is_ok() {
            return vec![range.clone()];
        }
        let user = self.users.get(&caller.user).into_iter();
        Ranges::of_all(user.flat_map(|user| self.ranges_of(user, access))).within(range)
    }

    /// Checks that a caller has the role `root`.
    ///
    /// # Errors
    /// [`Error::UserEmpty`] without a user, [`Error::UserNotFound`], [`Error::PermissionDenied`].
    pub fn check_root(&self, caller: &Caller) -> Result<(), Error> {
        if !self.enabled {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(Error::UserEmpty);
        }
        let user = self.users.get(&caller.user).ok_or(Error::UserNotFound)?;
        if has_root_role(user) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// The identity of a user who has authenticated with the current password.
    pub(crate) fn identity(&self, user: &str) -> Identity {
        let password = self.users.get(user).map(|user| user.password.clone()).unwrap_or_default();
        Identity { user: user.to_owned(), password: Some(password) }
    }

    /// Converts an identity into a caller at the current auth revision.
    ///
    /// # Errors
    /// [`Error::InvalidToken`] once the password has changed or the user is gone.
    pub fn caller(&self, identity: &Identity) -> Result<Caller, Error> {
        if !self.enabled || identity.user.is_empty() {
            return Ok(Caller::default());
        }
        if let Some(password) = &identity.password
            && self.users.get(&identity.user).is_none_or(|user| user.password != password)
        {
            return Err(Error::InvalidToken);
        }
        Ok(Caller { user: identity.user.clone(), revision: self.revision })
    }

    /// The keys that the user with this identity may read now.
    pub fn readable(&self, identity: &Identity) -> Readable {
        if !self.enabled {
            return Readable::All;
        }
        match (self.caller(identity), self.users.get(&identity.user)) {
            (Ok(_), Some(user)) if has_root_role(user) => Readable::All,
            (Ok(_), Some(user)) => {
                Readable::Some(self.permitted_to(user).map(|permitted| Arc::clone(&permitted.read)).collect())
            }
            _ => Readable::None,
        }
    }

    /// Whether a user exists.
    pub fn has_user(&self, name: &str) -> bool {
        self.users.contains_key(name)
    }

    /// Whether a user has a role.
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.iter().any(|known| known == role))
    }

    // Changes of the state and its rows.

    /// Increments the auth revision, and writes its row.
    fn changed(&mut self) {
        self.revision += 1;
        let revision = Bytes::copy_from_slice(&self.revision.to_be_bytes());
        self.ops.push(TableOp::put(Table::Auth, REVISION, revision));
    }

    fn put_user(&mut self, user: User) {
        let name = escape(&user.name).into_owned();
        self.ops.push(TableOp::put(Table::AuthUsers, user.name.clone(), user_row::encode(&user)));
        // Counts steps, so that tests can bound the cost without a clock.
        planted::work::count(1);
        if let Some(before) = self.users.remove(&name) {
            release_roles(&mut self.holders, &name, &before);
        }
        hold_roles(&mut self.holders, &name, &user);
        self.users.insert(name, user);
    }

    /// The users with this role, in order.
    fn holders_of(&self, role: &str) -> impl Iterator<Item = (&String, &User)> {
        let names = self.holders.get(role).into_iter().flatten();
        names.filter_map(|name| self.users.get_key_value(name))
    }

    fn put_role(&mut self, name: &str, role: Role) {
        self.ops.push(TableOp::put(Table::AuthRoles, role.name.clone(), role.encode_to_vec()));
        let mut permitted = Permitted::of(&role);
        if let Some(before) = self.permitted.get(name).filter(|before| before.read == permitted.read) {
            permitted.read = Arc::clone(&before.read);
        }
        self.permitted.insert(name.to_owned(), permitted);
        self.roles.insert(name.to_owned(), role);
    }
}

/// Adds the user `name` to the holders of each of its roles. [`release_roles`] reverses this.
fn hold_roles(holders: &mut BTreeMap<String, BTreeSet<String>>, name: &str, user: &User) {
    for role in &user.roles {
        holders.entry(role.clone()).or_default().insert(name.to_owned());
    }
}

fn release_roles(holders: &mut BTreeMap<String, BTreeSet<String>>, name: &str, user: &User) {
    for role in &user.roles {
        if let Some(names) = holders.get_mut(role) {
            names.remove(name);
            if names.is_empty() {
                holders.remove(role);
            }
        }
    }
}

/// The user without this role; `None` if it does not have it.
fn without_role(user: &User, role: &str) -> Option<User> {
    let roles: Vec<String> = user.roles.iter().filter(|known| *known != role).cloned().collect();
    (roles.len() < user.roles.len()).then(|| User { roles, ..user.clone() })
}

/// Builds a store from the rows of its tables, in any order.
#[derive(Default)]
pub struct Loader {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

/// A row that cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damaged;

impl fmt::Display for Damaged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("damaged row")
    }
}

impl std::error::Error for Damaged {}

impl Loader {
    /// The tables to load.
    pub const TABLES: [Table; 3] = [Table::Auth, Table::AuthUsers, Table::AuthRoles];

    /// Adds a row.
    ///
    /// # Errors
    /// The row is damaged.
    pub fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let name = || escape(key).into_owned();
        match table {
            Table::Auth if key == ENABLED => self.enabled = value == [1],
            Table::Auth if key == REVISION => {
                self.revision = u64::from_be_bytes(value.try_into().map_err(|_| Damaged)?);
            }
            Table::AuthUsers => {
                let user = user_row::decode(value).filter(|user| user.name == key).ok_or(Damaged)?;
                self.users.insert(name(), user);
            }
            Table::AuthRoles => {
                let role = Role::decode(value).ok().filter(|role| role.name == key).ok_or(Damaged)?;
                self.roles.insert(name(), role);
            }
            _ => {}
        }
        Ok(())
    }

    /// Builds the store from the added rows. A new store gets its first auth revision here.
    pub fn finish(self) -> Store {
        let Loader { enabled, revision, users, roles } = self;
        let permitted = roles.iter().map(|(name, role)| (name.clone(), Permitted::of(role))).collect();
        let is_new = revision == 0;
        let mut holders = BTreeMap::new();
        users.iter().for_each(|(name, user)| hold_roles(&mut holders, name, user));
        let mut store = Store { enabled, revision, users, roles, permitted, holders, ops: Vec::new() };
        if is_new {
            store.changed();
            assert_eq!(store.revision, FIRST_REVISION);
        }
        store
    }
}
