//! The names under which `cairn top` counts calls. Each thread has a table with one *entry* for each
//! combination of method, client, user and folder, and this module packs that combination into the entry's
//! name.

use std::net::IpAddr;

use api::Method;

/// The length to which a user name, a user agent or a folder is truncated. Names that differ only after this
/// many bytes share an entry.
const NAME_BYTES: usize = 128;

/// The client of a call, and its method.
#[derive(Clone, Copy)]
pub(crate) struct Who<'a> {
    /// The method's index in [`Method::ALL`].
    pub(crate) number: usize,
    /// The client's IP address, or None on a Unix socket.
    pub(crate) address: Option<IpAddr>,
    pub(crate) agent: &'a [u8],
    pub(crate) user: &'a str,
}

/// The property by which `cairn top` groups and sums calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum By {
    Folder,
    Client,
    User,
    Method,
    Key,
}

/// The folder of a key: its first two path segments at most, including the last separator. The folder of a
/// key without slashes ends at its first colon, or else at its first `-`, `_`, `.` or `|`.
///
/// ```text
/// /registry/pods/default/web   /registry/pods/
/// app/colour                   app/
/// session:17                   session:
/// colour
/// ```
pub(crate) fn folder(key: &[u8]) -> &[u8] {
    // A leading slash ends no segment, so such a key needs a third slash.
    let slashes_to_keep = if key.first() == Some(&b'/') { 3 } else { 2 };
    let key = &key[..key.len().min(NAME_BYTES)];
    let mut ends = key.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at + 1);
    let mut end = 0;
    for _ in 0..slashes_to_keep {
        end = ends.next().unwrap_or(end);
    }
    if end == 0 {
        let colon = key.iter().position(|byte| *byte == b':');
        end = colon.or_else(|| key.iter().position(|byte| b"-_.|".contains(byte))).map_or(0, |at| at + 1);
    }
    &key[..end]
}

/// Whether all keys that begin with `folder` have it as their folder, because it is as deep as a folder can
/// be.
pub(crate) fn has_no_subfolders(folder: &[u8]) -> bool {
    let slashes = folder.iter().filter(|byte| **byte == b'/').count();
    slashes == if folder.first() == Some(&b'/') { 3 } else { 2 }
}

/// The direct subfolder of `prefix` that contains `key`, or `prefix` itself if the key is in no subfolder.
/// The key must begin with `prefix`.
pub(super) fn folder_below<'a>(prefix: &[u8], key: &'a [u8]) -> &'a [u8] {
    let mut rest = key[prefix.len()..].iter().take(NAME_BYTES);
    &key[..prefix.len() + rest.position(|byte| *byte == b'/').map_or(0, |at| at + 1)]
}

/// Which sums an entry with a folder belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scope(pub(super) u8);

impl Scope {
    /// The entry counts in all sums.
    pub(super) const ALL: Scope = Scope(0);
    /// The entry counts only in the sums by folder. It holds watch events that an entry without a folder
    /// already counts for the other sums.
    pub(super) const FOLDERS: Scope = Scope(1);
    /// This scope and each higher one belongs to one prefix for which `cairn top` was requested, and counts
    /// only in that prefix's sums.
    pub(super) const FIRST_PREFIX: Scope = Scope(2);
}

/// Replaces the contents of `packed` by the name of an entry. [`Unpacked::of`] reads it.
pub(super) fn pack(who: Who<'_>, place: Option<(Scope, &[u8])>, packed: &mut Vec<u8>) {
    packed.clear();
    // Both lengths fit into a byte, because [`NAME_BYTES`] is below 256.
    let agent = &who.agent[..who.agent.len().min(NAME_BYTES)];
    let user = &who.user.as_bytes()[..who.user.len().min(NAME_BYTES)];
    packed.extend([who.number as u8, agent.len() as u8, user.len() as u8]);
    match who.address {
        None => packed.push(0),
        Some(IpAddr::V4(address)) => {
            packed.push(4);
            packed.extend(address.octets());
        }
        Some(IpAddr::V6(address)) => {
            packed.push(16);
            packed.extend(address.octets());
        }
    }
    packed.extend_from_slice(agent);
    packed.extend_from_slice(user);
    if let Some((scope, folder)) = place {
        packed.push(scope.0);
        packed.extend_from_slice(folder);
    }
}

/// The parts of an entry's name.
pub(super) struct Unpacked<'a> {
    pub(super) method: &'a [u8],
    /// The length of the address, the address, and the user agent.
    pub(super) client: &'a [u8],
    pub(super) user: &'a [u8],
    /// The scope and the folder, or None for calls without keys.
    pub(super) place: Option<(Scope, &'a [u8])>,
}

impl Unpacked<'_> {
    pub(super) fn of(packed: &[u8]) -> Unpacked<'_> {
        let [agent, user, address] = [1, 2, 3].map(|at| usize::from(packed[at]));
        let (client, rest) = packed[3..].split_at(1 + address + agent);
        let (user, rest) = rest.split_at(user);
        let place = rest.split_first().map(|(scope, folder)| (Scope(*scope), folder));
        Unpacked { method: &packed[..1], client, user, place }
    }
}

/// The label of a row in `cairn top`. `name` is the value of the property `by`, for a method or a client in
/// the packed form of [`Unpacked`].
pub(crate) fn shown(by: By, name: &[u8]) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match (by, name) {
        (By::Folder | By::User | By::Key, name) => text(name),
        (By::Method, &[number, ..]) => {
            let method = Method::ALL.get(usize::from(number));
            method.map(|method| method.path()[1..].to_owned()).unwrap_or_default()
        }
        (By::Client, &[4, a, b, c, d, ref agent @ ..]) => {
            format!("{} {}", IpAddr::from([a, b, c, d]), text(agent)).trim_end().to_owned()
        }
        (By::Client, &[16, ref rest @ ..]) if rest.len() >= 16 => {
            let (address, agent) = rest.split_at(16);
            let address: [u8; 16] = address.try_into().unwrap_or_default();
            format!("{} {}", IpAddr::from(address), text(agent)).trim_end().to_owned()
        }
        (By::Client, name) => {
            format!("unix {}", text(name.get(1..).unwrap_or_default())).trim_end().to_owned()
        }
        (By::Method, []) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_are_two_names_deep() {
        for (key, expected) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("/registry/pods/", "/registry/pods/"),
            ("/registry/ranges", "/registry/"),
            ("app/colour", "app/"),
            ("app/a/b/c", "app/a/"),
            ("colour", ""),
            ("user-session:17:a", "user-session:"),
            ("job_17", "job_"),
            ("/", "/"),
            ("", ""),
        ] {
            assert_eq!(folder(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }
}
