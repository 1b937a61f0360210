//! Prints results in etcdctl's output formats. Each format has a submodule.

mod fields;
mod json;
mod pieces;
mod printable;
mod printer;
mod simple;
mod table;

use std::io::{self, Write as _};

use api::etcdserverpb::*;
use go_compat::flags::Flags;
use prost::Message as _;

use super::failure::{BAD_FEATURE, Failure, NO_READER};

pub(crate) use json::{Json, message};
use pieces::Pieces;
pub(crate) use printable::{Health, Printable};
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

/// How results are printed: the format and its options.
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

    /// Whether `--write-out` selects JSON, for a `command` that supports only the formats `simple` and
    /// `json`. Fails for any other format.
    pub(crate) fn is_json(&self, command: &str) -> Result<bool, Failure> {
        match self.format {
            Format::Simple => Ok(false),
            Format::Json => Ok(true),
            _ => {
                Err(Failure::new(BAD_FEATURE, format!("{command} supports only --write-out=simple or json")))
            }
        }
    }

    /// Returns an output that prints values without their keys.
    pub(crate) fn values_only(self) -> Output {
        Output { value_only: true, ..self }
    }

    /// Prints a result.
    ///
    /// # Errors
    /// The format does not support this result, or standard output is closed.
    pub(crate) fn show(&self, response: &Printable<'_>) -> Result<(), Failure> {
        let out = &mut Printer::new();
        // `None` means that the format does not support this kind of response.
        let printed = match self.format {
            Format::Simple => {
                simple::show(response, self.hex, self.value_only, out);
                Some(())
            }
            Format::Fields => fields::show(response, self.hex, out),
            Format::Json => {
                json::show(response, self.hex, out);
                Some(())
            }
            Format::Protobuf => protobuf(response, out)?,
            Format::Table => table::show(response).map(|table| out.text(&table).end_record()),
        };
        printed.ok_or_else(|| {
            let format = format!("{:?}", self.format).to_lowercase();
            Failure::new(BAD_FEATURE, format!("{format} not supported as output format"))
        })?;
        out.flush()
    }
}

/// Prints a response as an encoded protobuf message. For leases only the header is printed, as in etcdctl.
/// Returns `None` if etcdctl does not support this format for the response.
fn protobuf(response: &Printable<'_>, out: &mut Printer) -> Result<Option<()>, Failure> {
    let header = |header: &Option<ResponseHeader>| header.unwrap_or_default().encode_to_vec();
    // A response with many keys is encoded one key at a time, so that it is not copied as a whole.
    let mut in_pieces = |pieces: Pieces<'_>| {
        pieces.for_each(|piece| out.bytes(piece).end_record());
        Ok(Some(()))
    };
    let encoded = match response {
        Printable::Get(response) => return in_pieces(Pieces::of_range(response)),
        Printable::Put(response) => response.encode_to_vec(),
        Printable::Del(response) => return in_pieces(Pieces::of_deletion(response)),
        Printable::Txn(response) => response.encode_to_vec(),
        Printable::Watch(notice) => WatchResponse {
            header: Some(notice.header),
            events: notice.events.clone(),
            compact_revision: notice.compact_revision,
            canceled: notice.canceled,
            ..WatchResponse::default()
        }
        .encode_to_vec(),
        Printable::Grant(response) => header(&response.header),
        Printable::KeepAlive(response) => header(&response.header),
        Printable::TimeToLive(response, _) => header(&response.header),
        Printable::Leases(response) => header(&response.header),
        Printable::Revoke(..) => {
            let message = "marshal unsupported for type *clientv3.LeaseRevokeResponse";
            return Err(Failure::new(BAD_FEATURE, message));
        }
        Printable::MemberAdd(response) => response.encode_to_vec(),
        Printable::MemberRemove(_, response) => response.encode_to_vec(),
        Printable::MemberUpdate(_, response) => response.encode_to_vec(),
        Printable::MemberPromote(_, response) => response.encode_to_vec(),
        Printable::MemberList(response) => response.encode_to_vec(),
        Printable::Alarm(response) => response.encode_to_vec(),
        Printable::RoleAdd(_, response) => response.encode_to_vec(),
        Printable::RoleGet(_, response) => response.encode_to_vec(),
        Printable::RoleDelete(_, response) => response.encode_to_vec(),
        Printable::RoleList(response) => response.encode_to_vec(),
        Printable::RoleGrant(_, response) => response.encode_to_vec(),
        Printable::RoleRevoke(_, _, _, response) => response.encode_to_vec(),
        Printable::UserAdd(_, response) => response.encode_to_vec(),
        Printable::UserGet(_, response) => response.encode_to_vec(),
        Printable::UserList(response) => response.encode_to_vec(),
        Printable::UserPassword(response) => response.encode_to_vec(),
        Printable::UserGrant(_, _, response) => response.encode_to_vec(),
        Printable::UserRevoke(_, _, response) => response.encode_to_vec(),
        Printable::UserDelete(_, response) => response.encode_to_vec(),
        Printable::AuthStatus(response) => response.encode_to_vec(),
        Printable::Health(_) | Printable::Status(_) | Printable::HashKv(_) => return Ok(None),
        Printable::MoveLeader(_, _, response) => response.encode_to_vec(),
        Printable::Downgrade(_, response) => response.encode_to_vec(),
    };
    out.bytes(&encoded);
    Ok(Some(()))
}

/// Writes bytes to standard output, and flushes.
///
/// # Errors
/// Standard output is closed. If the reader has closed the pipe, as in `etcdctl get … | head`, the failure
/// has no message.
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = tty::stdout();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(write_failure)
}

/// Converts an error in writing to standard output into the command's failure.
pub(crate) fn write_failure(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::reported(NO_READER),
        _ => error.into(),
    }
}

/// Writes text to standard output.
///
/// # Errors
/// The errors of [`bytes`].
pub(crate) fn text(text: &str) -> Result<(), Failure> {
    bytes(text.as_bytes())
}

/// Writes a line to standard output.
///
/// # Errors
/// The errors of [`bytes`].
pub(crate) fn line(line: &str) -> Result<(), Failure> {
    text(&format!("{line}\n"))
}

/// Checks that standard output is a file or a pipe, so that a snapshot file can be written to it.
///
/// # Errors
/// Standard output is a terminal.
pub fn require_redirection() -> Result<(), Failure> {
    match tty::stdout().is_terminal() {
        true => Err(Failure::args(
            "the file name \"-\" writes the snapshot to standard output, which is a terminal: redirect the \
             output, or give a file name",
        )),
        false => Ok(()),
    }
}
