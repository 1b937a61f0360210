//! Reads the stored tables.

use api::leasepb;
use auth::Loader;
use backend::{Backend, Consistent, Export, Incoming, Table};
use bytes::Bytes;
use lease::{LeaseId, Stored};
use prost::Message as _;

use crate::rejection::Failure;

/// Read access to tables: those of the member's store, of an exported snapshot, or of a received snapshot
/// that is being installed.
pub(crate) trait Tables {
    fn scan(&self, table: Table, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), backend::Error>;
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, backend::Error>;
    /// The Raft index, term and configuration at which these tables were stored.
    fn position(&self) -> Consistent;
}

/// Implements [`Tables`] for backend types that have the same methods but share no trait.
macro_rules! tables {
    ($($of:ty),*) => {$(
        impl Tables for $of {
            fn scan(&self, table: Table, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), backend::Error> {
                self.scan_table(table, visit)
            }

            fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, backend::Error> {
                self.table_get(table, key)
            }

            fn position(&self) -> Consistent {
                self.consistent().to_owned()
            }
        }
    )*};
}

tables!(Backend, Incoming<'_>, Export);

/// Reads users, roles and whether authentication is on.
pub(crate) fn load_authentication(tables: &impl Tables) -> Result<auth::Store, Failure> {
    let mut loader = Loader::default();
    let mut damaged = None;
    for table in Loader::TABLES {
        tables.scan(table, &mut |key, value| {
            if loader.row(table, key, value).is_err() {
                damaged = Some(damage(table, key));
            }
        })?;
    }
    damaged.map_or_else(|| Ok(loader.finish()), Err)
}

/// Reads the leases. Each row has the id of its lease as its key, in eight bytes.
pub(crate) fn load_leases(tables: &impl Tables) -> Result<Vec<Stored>, Failure> {
    let mut leases = Vec::new();
    // Planted: leases are not read from the table.
    if planted::is("lease-not-restored") {
        return Ok(leases);
    }
    let mut damaged = None;
    tables.scan(Table::Lease, &mut |key, value| match leasepb::Lease::decode(value) {
        Ok(lease) if key == lease.id.to_be_bytes() => {
            leases.push(Stored { id: LeaseId(lease.id), ttl: lease.ttl, remaining_ttl: lease.remaining_ttl });
        }
        _ => damaged = Some(damage(Table::Lease, key)),
    })?;
    damaged.map_or(Ok(leases), Err)
}

/// The error for a row that cannot be read.
pub(crate) fn damage(table: Table, key: &[u8]) -> Failure {
    Failure::Damaged { table: table.name(), key: base16ct::lower::encode_string(key) }
}
