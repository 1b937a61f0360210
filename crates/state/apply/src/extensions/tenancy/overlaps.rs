//! Detects accidental overlaps of tenants. The prefix `/cp1` also covers the keys of `/cp10`, so the user of
//! the first tenant could access the keys of the second.
//!
//! A request that would create an overlap is refused before it is proposed. Applying an entry does not check
//! for overlaps, so stored tenants may have them.
//!
//! In messages, `word` formats a prefix as one argument for a shell.

use api::cairnpb::ChangeTenantRequest;
use tty::shell::word;

use super::{InvalidTenant, Tenant, Tenants};

/// The bytes that separate the levels of a prefix. The first is the default.
const SEPARATORS: [u8; 2] = [b'/', b':'];

/// Whether a prefix ends with a slash or a colon, and so covers no other name that merely begins with it.
pub fn ends_with_separator(prefix: &[u8]) -> bool {
    prefix.last().is_some_and(|last| SEPARATORS.contains(last))
}

/// Two tenants, of which the outer one has a user, and has a prefix that covers the inner one's by accident,
/// as `/cp1` covers `/cp10`.
///
/// Nesting counts as intended, and is no overlap, if the outer prefix ends with a slash or a colon, or if the
/// inner prefix continues it with a slash. Other punctuation does not count, since it also occurs within
/// names.
#[derive(Clone, Copy, Debug)]
pub struct Overlap<'a> {
    /// The tenant with the shorter prefix.
    pub outer: &'a Tenant,
    /// The tenant whose keys are exposed.
    pub inner: &'a Tenant,
}

impl Overlap<'_> {
    /// The command line with which the operator can remove the overlap.
    pub fn command(&self) -> String {
        format!("cairn tenant set {} {}", self.outer.name, self.flag())
    }

    /// The `--prefix` flag that removes the overlap: the outer prefix with a separator appended. The appended
    /// byte is the last separator in the outer prefix, or else the first in the rest of the inner prefix, or
    /// else a slash.
    fn flag(&self) -> String {
        let (outer_prefix, rest) = self.inner.prefix.split_at(self.outer.prefix.len());
        let separator = outer_prefix.iter().rev().chain(rest).find(|byte| SEPARATORS.contains(byte));
        format!("--prefix {}", word(&[outer_prefix, &[*separator.unwrap_or(&SEPARATORS[0])]].concat()))
    }
}

impl std::fmt::Display for Overlap<'_> {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Overlap { outer, inner } = self;
        let short = word(&outer.prefix);
        let long = word(&inner.prefix);
        write!(
            to,
            "prefix {short} of tenant {} covers the prefix {long} of tenant {}",
            outer.name, inner.name
        )
    }
}

impl Tenants {
    /// Converts the tenants in a member's API response. That response lacks the hard size limit,
    /// [`Tenant::ceiling`], which is set to 0.
    pub fn reported(tenants: &[api::cairnpb::Tenant]) -> Tenants {
        let stored = |tenant: &api::cairnpb::Tenant| Tenant {
            name: tenant.name.clone(),
            prefix: tenant.prefix.clone(),
            quota: tenant.quota.unsigned_abs(),
            user: tenant.user.clone(),
            ceiling: 0,
            write_rate: tenant.write_rate.unsigned_abs(),
        };
        Tenants::new(tenants.iter().map(stored).collect())
    }

    /// These tenants, with one added or replaced.
    #[must_use]
    pub fn with(&self, tenant: Tenant) -> Tenants {
        let mut list = Vec::from_iter(self.iter().filter(|other| other.name != tenant.name).cloned());
        list.push(tenant);
        Tenants::new(list)
    }

    /// All overlaps, in the order of the exposed prefixes.
    pub fn overlaps(&self) -> impl Iterator<Item = Overlap<'_>> {
        let nested = self.iter().flat_map(move |inner| {
            // `containing` yields the positions of all tenants whose prefix covers that of `inner`, including
            // `inner` itself.
            self.containing(&inner.prefix).map(move |at| Overlap { outer: &self[at], inner })
        });
        nested.filter(|Overlap { outer, inner }| {
            let is_accidental = inner.prefix.get(outer.prefix.len()).is_some_and(|next| *next != b'/');
            is_accidental && !ends_with_separator(&outer.prefix) && !outer.user.is_empty()
        })
    }

    /// As [`Tenants::check`], for a request that is not in the log yet.
    ///
    /// # Errors
    /// Those of [`Tenants::check`], or the request would create a new overlap, which exposes a tenant's keys
    /// to another user.
    pub fn check_proposal(&self, request: &ChangeTenantRequest) -> Result<Option<Tenant>, InvalidTenant> {
        let Some(tenant) = self.check(request)? else { return Ok(None) };
        // An overlap is identified by the user who gains access and the tenant that is exposed. Overlaps that
        // exist already do not block the request.
        let exposure = |overlap: &Overlap<'_>| (overlap.outer.user.clone(), overlap.inner.name.clone());
        let known = std::collections::BTreeSet::from_iter(self.overlaps().map(|overlap| exposure(&overlap)));
        let after = self.with(tenant.clone());
        let Some(new) = after.overlaps().find(|overlap| !known.contains(&exposure(overlap))) else {
            return Ok(Some(tenant));
        };
        let step = match new.outer.name == tenant.name {
            true => format!("use {}", new.flag()),
            false => format!("first run `{}`", new.command()),
        };
        let user = &new.outer.user;
        Err(InvalidTenant::Overlap(format!("the {new}, so user {user} would get the keys of both; {step}")))
    }
}
