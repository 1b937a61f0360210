//! Results in etcdctl's formats, one file each.

mod answer;
mod fields;
mod json;
mod pieces;
mod printer;
mod simple;
mod table;

use std::io::{self, Write as _};

use api::etcdserverpb::*;
use go_compat::flags::Flags;
use prost::Message as _;

use super::failure::{BAD_FEATURE, Failure, NO_READER};

pub(crate) use answer::{Health, Printable};
pub(crate) use json::{Json, message};
use pieces::Pieces;
pub(crate) use printer::Printer;
pub use table::table;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

/// The format of results.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) format: Format,
    hex: bool,
    value_only: bool,
}

impl Output {
    /// Reads `--write-out` and `--hex`.
    ///
    /// # Errors
    /// The format does not exist.
    pub(crate) fn new(flags: &Flags) -> Result<Output, Failure> {
        let format = match flags.text("write-out") {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return Err(Failure::new(BAD_FEATURE, "unsupported output format")),
        };
        Ok(Output { format, hex: flags.is_set("hex"), value_only: false })
    }

    /// Prints values without their keys.
    pub(crate) fn values_only(self) -> Output {
        Output { value_only: true, ..self }
    }

    /// Prints a result.
    ///
    /// # Errors
    /// The format does not support this result, or standard output is closed.
    pub(crate) fn show(&self, answer: &Printable<'_>) -> Result<(), Failure> {
        let out = &mut Printer::new();
        let printed = match self.format {
            Format::Simple => {
                simple::show(answer, self.hex, self.value_only, out);
                Some(())
            }
            Format::Fields => fields::show(answer, self.hex, out),
            Format::Json => {
                json::show(answer, self.hex, out);
                Some(())
            }
            Format::Protobuf => protobuf(answer, out)?,
            Format::Table => table::show(answer).map(|table| out.text(&table).end_record()),
        };
        printed.ok_or_else(|| {
            let format = format!("{:?}", self.format).to_lowercase();
            Failure::new(BAD_FEATURE, format!("{format} not supported as output format"))
        })?;
        out.flush()
    }
}

/// Prints the encoded message. For leases, as in etcdctl, it is the header alone. None if etcdctl does not support the result.
fn protobuf(answer: &Printable<'_>, out: &mut Printer) -> Result<Option<()>, Failure> {
    let header = |header: &Option<ResponseHeader>| header.unwrap_or_default().encode_to_vec();
    let mut in_pieces = |pieces: Pieces<'_>| {
        pieces.for_each(|piece| out.bytes(piece).end_record());
        Ok(Some(()))
    };
    let encoded = match answer {
        Printable::Get(answer) => return in_pieces(Pieces::of_range(answer)),
        Printable::Put(answer) => answer.encode_to_vec(),
        Printable::Del(answer) => return in_pieces(Pieces::of_deletion(answer)),
        Printable::Txn(answer) => answer.encode_to_vec(),
        Printable::Watch(notice) => WatchResponse {
            header: Some(notice.header),
            events: notice.events.clone(),
            compact_revision: notice.compact_revision,
            canceled: notice.canceled,
            ..WatchResponse::default()
        }
        .encode_to_vec(),
        Printable::Grant(answer) => header(&answer.header),
        Printable::KeepAlive(answer) => header(&answer.header),
        Printable::TimeToLive(answer, _) => header(&answer.header),
        Printable::Leases(answer) => header(&answer.header),
        Printable::Revoke(..) => {
            let message = "marshal unsupported for type *clientv3.LeaseRevokeResponse";
            return Err(Failure::new(BAD_FEATURE, message));
        }
        Printable::MemberAdd(answer) => answer.encode_to_vec(),
        Printable::MemberRemove(_, answer) => answer.encode_to_vec(),
        Printable::MemberUpdate(_, answer) => answer.encode_to_vec(),
        Printable::MemberPromote(_, answer) => answer.encode_to_vec(),
        Printable::MemberList(answer) => answer.encode_to_vec(),
        Printable::Alarm(answer) => answer.encode_to_vec(),
        Printable::RoleAdd(_, answer) => answer.encode_to_vec(),
        Printable::RoleGet(_, answer) => answer.encode_to_vec(),
        Printable::RoleDelete(_, answer) => answer.encode_to_vec(),
        Printable::RoleList(answer) => answer.encode_to_vec(),
        Printable::RoleGrant(_, answer) => answer.encode_to_vec(),
        Printable::RoleRevoke(_, _, _, answer) => answer.encode_to_vec(),
        Printable::UserAdd(_, answer) => answer.encode_to_vec(),
        Printable::UserGet(_, answer) => answer.encode_to_vec(),
        Printable::UserList(answer) => answer.encode_to_vec(),
        Printable::UserPassword(answer) => answer.encode_to_vec(),
        Printable::UserGrant(_, _, answer) => answer.encode_to_vec(),
        Printable::UserRevoke(_, _, answer) => answer.encode_to_vec(),
        Printable::UserDelete(_, answer) => answer.encode_to_vec(),
        Printable::AuthStatus(answer) => answer.encode_to_vec(),
        Printable::Health(_) | Printable::Status(_) | Printable::HashKv(_) => return Ok(None),
        Printable::MoveLeader(_, _, answer) => answer.encode_to_vec(),
        Printable::Downgrade(_, answer) => answer.encode_to_vec(),
    };
    out.bytes(&encoded);
    Ok(Some(()))
}

/// Writes bytes to standard output, and flushes.
///
/// # Errors
/// Standard output is closed. If its reader has gone, as in `etcdctl get … | head`, nothing is said.
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = tty::stdout();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(unwritten)
}

/// The failure for an error of standard output.
pub(crate) fn unwritten(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::reported(NO_READER),
        _ => error.into(),
    }
}

/// Writes text to standard output.
///
/// # Errors
/// Those of [`bytes`].
pub(crate) fn text(text: &str) -> Result<(), Failure> {
    bytes(text.as_bytes())
}

/// Writes a line to standard output.
///
/// # Errors
/// Those of [`bytes`].
pub(crate) fn line(line: &str) -> Result<(), Failure> {
    text(&format!("{line}\n"))
}

/// Checks that standard output can take a snapshot file.
///
/// # Errors
/// It is a terminal.
pub fn require_redirection() -> Result<(), Failure> {
    match tty::stdout().is_terminal() {
        true => Err(Failure::args(
            "the file name \"-\" writes the snapshot to standard output, which is a terminal: redirect the \
             output, or give a file name",
        )),
        false => Ok(()),
    }
}
