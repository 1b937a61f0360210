//! Tenants whose keys the user of another tenant can reach, because one prefix merely begins with the other.
//!
//! New overlaps are refused before the log. Entries and stored tenants may have any.

use api::cairnpb::ChangeTenantRequest;
use tty::shell::word;

use super::{Tenant, Tenants};

/// What ends a prefix that others may nest in, the more usual one first.
const SEPARATORS: [u8; 2] = [b'/', b':'];

/// Whether a prefix ends with a slash or a colon, and so covers no other name that merely begins with it.
pub fn ends_with_separator(prefix: &[u8]) -> bool {
    prefix.last().is_some_and(|last| SEPARATORS.contains(last))
}

/// A tenant with a user, and one inside its prefix by accident, as with `/cp1` and `/cp10`.
///
/// Nesting is on purpose behind a slash, or behind the colon with which the outer prefix ends. Other separators occur in names.
#[derive(Clone, Copy, Debug)]
pub struct Overlap<'a> {
    /// The tenant with the shorter prefix.
    pub outer: &'a Tenant,
    /// The tenant whose keys are exposed.
    pub inner: &'a Tenant,
}

impl Overlap<'_> {
    /// The command that ends the overlap.
    pub fn command(&self) -> String {
        format!("cairn tenant set {} {}", self.outer.name, self.flag())
    }

    /// The outer prefix, with the separator that it uses itself, or else with that of the inner one.
    fn flag(&self) -> String {
        let (name, rest) = self.inner.prefix.split_at(self.outer.prefix.len());
        let separator = name.iter().rev().chain(rest).find(|byte| SEPARATORS.contains(byte));
        format!("--prefix {}", word(&[name, &[*separator.unwrap_or(&SEPARATORS[0])]].concat()))
    }
}

impl std::fmt::Display for Overlap<'_> {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Overlap { outer, inner } = self;
        let (short, long) = (word(&outer.prefix), word(&inner.prefix));
        write!(
            to,
            "prefix {short} of tenant {} covers the prefix {long} of tenant {}",
            outer.name, inner.name
        )
    }
}

impl Tenants {
    /// The tenants that a member has reported, without their ceilings.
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
            self.containing(&inner.prefix).map(move |at| Overlap { outer: &self[at], inner })
        });
        nested.filter(|Overlap { outer, inner }| {
            let is_apart = inner.prefix.get(outer.prefix.len()).is_some_and(|next| *next != b'/');
            is_apart && !ends_with_separator(&outer.prefix) && !outer.user.is_empty()
        })
    }

    /// As [`Tenants::check`], for a request that is not in the log yet.
    ///
    /// # Errors
    /// Also that the request would expose a tenant to a user that does not reach it yet.
    pub fn check_proposal(&self, request: &ChangeTenantRequest) -> Result<Option<Tenant>, String> {
        let Some(tenant) = self.check(request)? else { return Ok(None) };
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
        Err(format!("the {new}, so user {} would get the keys of both; {step}", new.outer.user))
    }
}
