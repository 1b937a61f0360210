//! Writes the log to systemd's journal, in its native protocol: one datagram for each line.
//!
//! As with etcd, the journal's `MESSAGE` is the whole line. The line's level becomes `PRIORITY`, and the
//! crate that logged it becomes `PACKAGE`. A line that exceeds the socket's buffer is passed as a sealed
//! memory file (memfd). Lines that the journal does not accept go to stderr.
//!
//! No library is used: `tracing-journald` formats messages differently, and `libsystemd` has a dozen
//! dependencies and a fixed socket path, which tests cannot replace.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use rustix::io::Errno;

/// The journal's socket.
const SOCKET: &str = "/run/systemd/journal/socket";

/// A connection to the journal.
pub(super) struct Journal {
    socket: UnixDatagram,
    /// The name of the program.
    name: String,
    /// The beginning of an incomplete line.
    rest: Vec<u8>,
}

impl Journal {
    /// Connects to the journal of this machine.
    ///
    /// # Errors
    /// There is no journal.
    pub(super) fn open() -> io::Result<Self> {
        Self::at(Path::new(SOCKET))
    }

    fn at(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        let name = std::env::args_os().next().unwrap_or_default();
        let name = Path::new(&name).file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { socket, name, rest: Vec::new() })
    }

    fn send(&self, line: &str) -> io::Result<()> {
        let Head { priority, package } = Head::of(line);
        let mut entry = Vec::with_capacity(line.len() + 96);
        for (field, value) in [
            ("PRIORITY", priority),
            ("PACKAGE", package),
            ("SYSLOG_IDENTIFIER", &self.name),
            ("MESSAGE", line),
        ] {
            // The protocol's length-prefixed format, which is needed for values with line breaks and works
            // for all values.
            entry.extend_from_slice(field.as_bytes());
            entry.push(b'\n');
            entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
            entry.extend_from_slice(value.as_bytes());
            entry.push(b'\n');
        }
        match self.socket.send(&entry) {
            Err(error) if is_too_long(&error) => platform::send_sealed_file(&self.socket, &entry),
            result => result.map(drop),
        }
    }
}

impl Write for Journal {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.rest.extend_from_slice(bytes);
        let Some(end) = self.rest.iter().rposition(|byte| *byte == b'\n') else { return Ok(bytes.len()) };
        let rest = self.rest.split_off(end + 1);
        let lines = std::mem::replace(&mut self.rest, rest);
        for line in String::from_utf8_lossy(&lines).lines() {
            if self.send(line).is_err() {
                // The journal has probably stopped, so the line goes to stderr.
                eprintln!("{line}");
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// True if a datagram is larger than the buffer of its socket.
fn is_too_long(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MSGSIZE | Errno::NOBUFS))
}

/// The journal fields that are parsed from the beginning of a log line.
struct Head<'a> {
    /// syslog's number for the level.
    priority: &'static str,
    /// The directory of the source file that has logged the line. The directory's path begins with the
    /// crate's name.
    package: &'a str,
}

impl<'a> Head<'a> {
    /// Parses the beginning of a log line, which is either JSON or in the tab-separated console format.
    fn of(line: &'a str) -> Self {
        let (level, caller) = match line.strip_prefix("{\"level\":\"") {
            Some(rest) => (
                rest.split('"').next(),
                rest.split_once("\"caller\":\"").and_then(|(_, rest)| rest.split('"').next()),
            ),
            None => {
                // The console format has the time, the level and the caller in its first columns.
                let mut columns = line.split('\t').skip(1);
                (columns.next(), columns.next())
            }
        };
        let priority = match level.unwrap_or_default() {
            "debug" => "7",
            "warn" => "4",
            "error" => "3",
            "panic" | "fatal" => "2",
            _ => "6",
        };
        let package = caller.and_then(|caller| caller.rsplit_once('/')).map_or("", |(package, _)| package);
        Self { priority, package }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Parses the fields of an entry.
    fn fields(mut entry: &[u8]) -> Vec<(String, String)> {
        let mut fields = Vec::new();
        while let Some(end) = entry.iter().position(|byte| *byte == b'\n') {
            let name = String::from_utf8(entry[..end].to_vec()).unwrap();
            let (length, rest) = entry[end + 1..].split_at(8);
            let length = usize::try_from(u64::from_le_bytes(length.try_into().unwrap())).unwrap();
            fields.push((name, String::from_utf8(rest[..length].to_vec()).unwrap()));
            assert_eq!(rest[length], b'\n');
            entry = &rest[length + 1..];
        }
        fields
    }

    #[test]
    fn every_line_is_an_entry_with_its_priority() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let journald = UnixDatagram::bind(&path).unwrap();
        let mut journal = Journal::at(&path).unwrap();
        journal.name = "cairn".to_owned();
        let lines = [
            (r#"{"level":"warn","ts":"2026","caller":"server/run.rs:42","msg":"a \n b"}"#, "4", "server"),
            ("2026\tfatal\tcairn/config/load.rs:7\tgone", "2", "cairn/config"),
            (r#"{"level":"debug","ts":"2026","caller":"x","msg":""}"#, "7", ""),
            ("anything", "6", ""),
        ];
        let text: String = lines.iter().map(|(line, _, _)| format!("{line}\n")).collect();
        // Writes may split lines anywhere.
        let (one, other) = text.split_at(30);
        journal.write_all(one.as_bytes()).unwrap();
        journal.write_all(other.as_bytes()).unwrap();
        let mut buffer = [0; 1024];
        for (line, priority, package) in lines {
            let length = journald.recv(&mut buffer).unwrap();
            let expected = [
                ("PRIORITY", priority),
                ("PACKAGE", package),
                ("SYSLOG_IDENTIFIER", "cairn"),
                ("MESSAGE", line),
            ];
            let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(fields(&buffer[..length]), expected);
        }
    }

    /// journald takes entries above the size of a datagram as a sealed file.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_long_line_arrives_whole() {
        use std::io::{IoSliceMut, Read as _, Seek as _};

        use std::{fs::File, mem::MaybeUninit};

        use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let journald = UnixDatagram::bind(&path).unwrap();
        let mut journal = Journal::at(&path).unwrap();
        let line = "x".repeat(16 * 1024 * 1024);
        journal.write_all(format!("{line}\n").as_bytes()).unwrap();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let flags = RecvFlags::DONTWAIT;
        let datagram = recvmsg(&journald, &mut [IoSliceMut::new(&mut byte)], &mut control, flags).unwrap();
        assert_eq!(datagram.bytes, 0);
        let Some(RecvAncillaryMessage::ScmRights(mut files)) = control.drain().next() else {
            panic!("no file")
        };
        let mut file = File::from(files.next().unwrap());
        let mut entry = Vec::new();
        file.rewind().unwrap();
        file.read_to_end(&mut entry).unwrap();
        assert!(fields(&entry).contains(&("MESSAGE".to_owned(), line)));
        assert!(file.write_all(b"x").is_err(), "the file is not sealed");
    }

    #[test]
    fn opening_a_missing_journal_fails() {
        let directory = tempfile::tempdir().unwrap();
        assert!(Journal::at(&directory.path().join("socket")).is_err());
    }
}
