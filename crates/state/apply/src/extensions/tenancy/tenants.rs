//! The set of tenants: their validation, and their lookup by key, by name and by user.

use std::collections::BTreeMap;
use std::ops::Range;

use api::cairnpb::ChangeTenantRequest;
use api::tenants::COMPACTION_COUNTER;
use bytes::Bytes;

/// The maximum length of a tenant's name. The name is part of the key whose version the tenant's
/// kube-apiserver uses to count its compactions, and that key must be short enough for
/// [`crate::quota::is_counter_update`] to exempt it from the quota.
const MAX_NAME: usize = crate::quota::MAX_COUNTER - COMPACTION_COUNTER.len() - 1;

/// The longest prefix and user name, in bytes.
const MAX_TEXT: usize = 1_024;

/// The smallest quota, in bytes. A smaller one is most likely a size without its unit.
const MIN_QUOTA: i64 = 10_000;

/// The smallest write rate, in bytes per second. A smaller one is most likely a rate without its unit.
const MIN_WRITE_RATE: i64 = 1_000;

/// A prefix with a quota.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Tenant {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The prefix of the tenant's keys; never empty.
    #[prost(bytes = "bytes", tag = "2")]
    pub prefix: Bytes,
    /// The limit on the total size of the records of the tenant's existing keys, in bytes.
    #[prost(uint64, tag = "3")]
    pub quota: u64,
    /// The tenant's user, which has its own compaction floor; empty for none.
    #[prost(string, tag = "4")]
    pub user: String,
    /// The hard limit on the tenant's size, above `quota`. Up to it, existing keys may still grow a little,
    /// because Kubernetes updates an object in order to delete it.
    #[prost(uint64, tag = "5")]
    pub ceiling: u64,
    /// The bytes that may be written to the tenant's keys per second; 0 for no limit.
    #[prost(uint64, tag = "6")]
    pub write_rate: u64,
}

impl Tenant {
    /// Sets the ceiling a tenth above the quota, or a tenth above the tenant's current `size` if that exceeds
    /// the quota already.
    pub(super) fn with_ceiling(self, size: u64) -> Tenant {
        let base = self.quota.max(size);
        Tenant { ceiling: base.saturating_add(base / 10), ..self }
    }
}

/// All tenants, in the order of their prefixes. No two have the same name, prefix or user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenants {
    list: Vec<Tenant>,
    /// The prefix of each tenant in `list`. Every put searches the prefixes, so their bytes are copied into
    /// the one buffer `prefix_bytes`, which stays in the processor's cache.
    prefixes: Vec<Prefix>,
    prefix_bytes: Vec<u8>,
    /// The position in `list` of each user's tenant.
    by_user: BTreeMap<String, usize>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Prefix {
    /// The position of the prefix in [`Tenants::prefix_bytes`].
    bytes: Range<u32>,
    /// Tenants can be nested. This is the position of the *parent*: the other tenant with the longest prefix
    /// that this prefix starts with.
    parent: Option<u32>,
}

impl std::ops::Deref for Tenants {
    type Target = [Tenant];

    fn deref(&self) -> &[Tenant] {
        &self.list
    }
}

/// Why a request to change a tenant is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTenant {
    /// The name is empty, too long, or has a forbidden character.
    #[error(
        "the name of a tenant must have 1 to {MAX_NAME} letters, digits, '-', '_' or '.', and begin \
         with a letter or digit"
    )]
    Name,
    /// The tenant with this name does not exist, so it cannot be removed.
    #[error("there is no tenant {0}")]
    NotFound(String),
    /// The tenant with this name does not exist, and the request lacks a setting to create it.
    #[error("there is no tenant {0}; to create it, give both a prefix and a quota")]
    Incomplete(String),
    /// The quota is so small that its unit was probably forgotten.
    #[error("the quota must be at least 10kB; give it with a unit, such as 500MiB")]
    SmallQuota,
    /// The write rate is so small that its unit was probably forgotten.
    #[error("the write rate must be 0 (no limit) or at least 1kB; give it with a unit, such as 200KiB")]
    SmallWriteRate,
    /// The prefix would cover all keys.
    #[error("a tenant's prefix must not be empty; to limit the size of all keys, use --quota-backend-bytes")]
    EmptyPrefix,
    /// The prefix or the user name is too long.
    #[error("a tenant's prefix and user name must each have at most {MAX_TEXT} bytes")]
    TooLong,
    /// The user is `root`.
    #[error(
        "the user root cannot belong to a tenant, because root's compactions apply to the \
         whole cluster; choose another user"
    )]
    RootUser,
    /// The tenant with this name has the same prefix.
    #[error("tenant {0} already has this prefix; choose another prefix")]
    PrefixTaken(String),
    /// The user in the first field belongs to the tenant in the second.
    #[error("user {0} already belongs to tenant {1}")]
    UserTaken(String, String),
    /// A user would get the keys of another tenant. The text names both tenants and the remedy.
    #[error("{0}")]
    Overlap(String),
}

impl Tenants {
    pub(super) fn new(mut list: Vec<Tenant>) -> Tenants {
        list.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        let mut tenants = Tenants::default();
        let narrow = |number: usize| u32::try_from(number).expect("all prefixes have less than 4 GiB");
        for (at, tenant) in list.into_iter().enumerate() {
            let parent = tenants.containing(&tenant.prefix).next().map(narrow);
            let start = narrow(tenants.prefix_bytes.len());
            tenants.prefix_bytes.extend_from_slice(&tenant.prefix);
            tenants.prefixes.push(Prefix { bytes: start..narrow(tenants.prefix_bytes.len()), parent });
            tenants.by_user.extend((!tenant.user.is_empty()).then(|| (tenant.user.clone(), at)));
            tenants.list.push(tenant);
        }
        tenants
    }

    /// The positions of the tenants whose prefix `key` starts with, the longest prefix first.
    pub fn containing(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let bytes =
            |Prefix { bytes, .. }: &Prefix| &self.prefix_bytes[bytes.start as usize..bytes.end as usize];
        // Any tenant that contains the key is either the last tenant that sorts at or before the key, or an
        // ancestor of that tenant.
        let before = self.prefixes.partition_point(|prefix| bytes(prefix) <= key).checked_sub(1);
        std::iter::successors(before, |&at| Some(self.prefixes[at].parent? as usize))
            .skip_while(move |&at| !key.starts_with(bytes(&self.prefixes[at])))
    }

    /// The tenant with this name.
    pub fn named(&self, name: &str) -> Option<&Tenant> {
        self.list.iter().find(|tenant| tenant.name == name)
    }

    /// The tenant of a user.
    pub fn of_user(&self, user: &str) -> Option<&Tenant> {
        self.by_user.get(user).map(|&at| &self.list[at])
    }

    pub(super) fn users(&self) -> impl Iterator<Item = &str> {
        self.by_user.keys().map(String::as_str)
    }

    /// Validates a request, and returns the tenant as it will be afterwards, without its ceiling. Returns
    /// `None` if the request removes the tenant.
    ///
    /// # Errors
    /// What is wrong with the request, for the operator.
    pub fn check(&self, request: &ChangeTenantRequest) -> Result<Option<Tenant>, InvalidTenant> {
        let name = &request.name;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
        if !begins_well || name.len() > MAX_NAME || !name.bytes().all(is_allowed) {
            return Err(InvalidTenant::Name);
        }
        let old = self.named(name);
        if request.remove {
            return old.map(|_| None).ok_or_else(|| InvalidTenant::NotFound(name.clone()));
        }
        if request.quota.is_some_and(|quota| quota < MIN_QUOTA) {
            return Err(InvalidTenant::SmallQuota);
        }
        let write_rate = match request.write_rate {
            None => old.map_or(0, |old| old.write_rate),
            Some(rate @ (0 | MIN_WRITE_RATE..)) => rate.unsigned_abs(),
            Some(_) => return Err(InvalidTenant::SmallWriteRate),
        };
        let prefix = request.prefix.as_deref().or(old.map(|old| &old.prefix[..]));
        let quota = request.quota.map(i64::unsigned_abs).or(old.map(|old| old.quota));
        let (Some(prefix), Some(quota)) = (prefix, quota) else {
            return Err(InvalidTenant::Incomplete(name.clone()));
        };
        let user = request.user.as_deref().or(old.map(|old| &old.user[..])).unwrap_or_default();
        if prefix.is_empty() {
            return Err(InvalidTenant::EmptyPrefix);
        }
        if prefix.len().max(user.len()) > MAX_TEXT {
            return Err(InvalidTenant::TooLong);
        }
        if user == "root" {
            return Err(InvalidTenant::RootUser);
        }
        for other in self.list.iter().filter(|other| other.name != *name) {
            if other.prefix == prefix {
                return Err(InvalidTenant::PrefixTaken(other.name.clone()));
            }
            if !user.is_empty() && other.user == user {
                return Err(InvalidTenant::UserTaken(user.to_owned(), other.name.clone()));
            }
        }
        let name = name.clone();
        let prefix = Bytes::copy_from_slice(prefix);
        let user = user.to_owned();
        Ok(Some(Tenant { name, prefix, quota, user, ceiling: 0, write_rate }))
    }
}
