//! The HTTP headers with which members identify themselves (IDs, versions and URLs), and the refusals that
//! they can lead to.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::settings::Settings;

pub(crate) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(crate) const VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(crate) const MIN_VERSION: HeaderName = HeaderName::from_static("x-min-cluster-version");
pub(crate) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
/// The ID of the member from which a stream is requested.
pub(crate) const RAFT_TO: HeaderName = HeaderName::from_static("x-raft-to");
/// Cairn only: the checksum (CRC-32C, hexadecimal) of the database that follows a snapshot message.
pub(crate) const DATABASE_CRC: HeaderName = HeaderName::from_static("x-cairn-database-crc32c");
/// Cairn only: [`Database::live_bytes`](crate::Database::live_bytes).
pub(crate) const DATABASE_LIVE: HeaderName = HeaderName::from_static("x-cairn-database-live");
/// Cairn only: the sender's release of Cairn. The header distinguishes a Cairn member from an etcd member.
pub(crate) const CAIRN: HeaderName = HeaderName::from_static("x-cairn-version");
/// Cairn only: the sender accepts databases at [`SNAPSHOT_PAIRS`](crate::paths::SNAPSHOT_PAIRS).
pub(crate) const ACCEPTS_PAIRS: HeaderName = HeaderName::from_static("x-cairn-accepts-pairs");
/// Cairn only: [`Settings::process`], in requests and in the responses that open streams.
pub(crate) const PROCESS: HeaderName = HeaderName::from_static("x-cairn-process");
/// Cairn only: the digest of the state that the sender was restored from.
pub(crate) const RESTORED_STATE: HeaderName = HeaderName::from_static("x-cairn-restored-state");
/// Cairn only: [`Directories`], as two IDs with a comma between them.
pub(crate) const DIRECTORIES: HeaderName = HeaderName::from_static("x-cairn-directories");

/// The IDs of the data directories at both ends of a request, as its sender knows them. Each data directory
/// gets a random ID, so that peers notice when it was emptied. Zero stands for an unknown ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Directories {
    /// The ID of the sender's own directory.
    pub sender: u64,
    /// The ID that the sender remembers for the receiver's directory.
    pub receiver: u64,
}

impl Directories {
    pub(crate) fn read(headers: &HeaderMap) -> Directories {
        let (sender, receiver) = text(headers, &DIRECTORIES).split_once(',').unwrap_or_default();
        Directories { sender: parse_id(sender).unwrap_or(0), receiver: parse_id(receiver).unwrap_or(0) }
    }

    pub(crate) fn write(self, headers: &mut HeaderMap) {
        let value = HeaderValue::try_from(format!("{:x},{:x}", self.sender, self.receiver));
        headers.extend(value.ok().map(|value| (DIRECTORIES, value)));
    }
}

/// The major, minor and patch number of a release of etcd.
pub type EtcdVersion = (u64, u64, u64);

/// The program that a peer runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Program {
    /// The peer has opened no stream since this process started.
    #[default]
    Unknown,
    /// Any release of Cairn.
    Cairn,
    /// This release of etcd.
    Etcd(EtcdVersion),
}

impl Program {
    /// The program of the sender of a request with these headers.
    pub(crate) fn of(headers: &HeaderMap) -> Program {
        if headers.contains_key(CAIRN) {
            return Program::Cairn;
        }
        let mut numbers =
            text(headers, &VERSION).split(['.', '-', '+']).map(|part| part.parse().unwrap_or(0));
        let mut next = || numbers.next().unwrap_or(0);
        Program::Etcd((next(), next(), next()))
    }

    pub(crate) fn etcd_version(self) -> Option<EtcdVersion> {
        if let Program::Etcd(version) = self { Some(version) } else { None }
    }
}

/// What is known about the sender of a request that has this cluster's ID.
#[derive(Clone, Copy, Debug)]
pub struct Greeting<'a> {
    /// The sender's member ID.
    pub from: u64,
    /// The member that the sender wants to reach. Only requests for streams name it in their headers.
    pub to: Option<u64>,
    /// The sender's [`Settings::restored_state`].
    pub origin: Option<&'a str>,
    /// The directories of the sender, and of the member that it wants to reach.
    pub directories: Directories,
    /// True if another process with the sender's ID runs at its peer URL, and has an open stream to this
    /// member.
    pub is_clone: bool,
}

/// The reason why a peer with this cluster's ID is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The peer's origin differs from this member's, or may differ.
    OtherOrigin,
    /// The peer or this member had another data directory when they last connected.
    OtherDirectory,
    /// The peer was removed from the cluster.
    Removed,
    /// The peer wants to reach another member.
    Misaddressed,
    /// Another process with the peer's ID runs at its peer URL.
    Clone,
}

impl Refusal {
    /// The status and the text of the response, which etcd interprets.
    pub(crate) fn response(self) -> (StatusCode, &'static str) {
        match self {
            Refusal::OtherOrigin => (StatusCode::PRECONDITION_FAILED, OTHER_STATE),
            Refusal::OtherDirectory => (StatusCode::PRECONDITION_FAILED, OTHER_DIRECTORY),
            Refusal::Removed => (StatusCode::GONE, "removed member"),
            Refusal::Misaddressed => (StatusCode::PRECONDITION_FAILED, "to field mismatch"),
            Refusal::Clone => (StatusCode::CONFLICT, COPY),
        }
    }
}

/// The text of a 412 if the sender or the receiver has another data directory than the other one remembers.
pub(crate) const OTHER_DIRECTORY: &str = "the data directory of one of the two members has changed since \
    they last connected: it was emptied, or comes from another cluster with the same IDs. Run `cairn status` \
    to see which member to replace";
/// The text of a 409 for a copy of a member.
pub(crate) const COPY: &str = "another process with this member ID is running at the member's peer URL; this one was \
                               probably started from a copy of its data directory, and should be stopped";
/// The text of a 412 for a member that is too old or too new.
pub(crate) const INCOMPATIBLE: &str = "incompatible version";
/// The text of a 412 for a member of another cluster.
pub(crate) const OTHER_CLUSTER: &str = "cluster ID mismatch";
/// The text of a 412 for a member that has the same ids, but began with other data.
pub(crate) const OTHER_STATE: &str = "the two members were restored from different states, or one was not \
    restored; restore all members again from the same snapshot or backup, with the flags that the first \
    restore prints";

/// An id as it is written everywhere: hexadecimal without leading zeros.
pub(crate) fn id_text(id: u64) -> String {
    format!("{id:x}")
}

/// Parses an id in the form that [`id_text`] writes.
pub(crate) fn parse_id(text: &str) -> Option<u64> {
    // The standard parser would also accept a sign.
    let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    plain.then(|| u64::from_str_radix(text, 16).ok()).flatten()
}

/// The major and minor number of a version `major.minor.patch`. Anything after the patch number is ignored.
pub(crate) fn major_minor(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.splitn(3, '.');
    let major = parts.next()?;
    let minor = parts.next()?;
    let patch = parts.next()?;
    patch.starts_with(|first: char| first.is_ascii_digit()).then_some(())?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Headers by which every request to a peer introduces this member.
pub(crate) fn introduction(settings: &Settings) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(FROM, hex_value(settings.id));
    headers.insert(VERSION, HeaderValue::from_static(settings.version));
    headers.insert(MIN_VERSION, HeaderValue::from_static(settings.min_cluster_version));
    headers.insert(CLUSTER_ID, hex_value(settings.cluster_id));
    headers.insert(CAIRN, HeaderValue::from_static(env!("CARGO_PKG_VERSION")));
    headers.insert(ACCEPTS_PAIRS, HeaderValue::from_static("1"));
    headers.insert(PROCESS, hex_value(settings.process));
    if let Some(Ok(state)) = settings.restored_state.as_deref().map(HeaderValue::from_str) {
        headers.insert(RESTORED_STATE, state);
    }
    if let Ok(urls) = HeaderValue::from_str(&settings.urls.join(",")) {
        headers.insert(PEER_URLS, urls);
    }
    headers
}

/// An id as a header's value.
pub(crate) fn hex_value(id: u64) -> HeaderValue {
    HeaderValue::from_str(&id_text(id)).unwrap_or(HeaderValue::from_static("0"))
}

/// The value of a header as text; empty if the header is missing or its value is not text.
pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Checks whether the sender of these headers is of this cluster and of a compatible version. The error is
/// the text of a 412.
pub(crate) fn check(settings: &Settings, headers: &HeaderMap) -> Result<(), &'static str> {
    // etcd 2.0 did not send the version headers.
    let version = |name: HeaderName| match text(headers, &name) {
        "" => Some((2, 0)),
        version => major_minor(version),
    };
    let ours = |version| major_minor(version).unwrap_or_default();
    let server = version(VERSION).ok_or(INCOMPATIBLE)?;
    let minimum = version(MIN_VERSION).ok_or(INCOMPATIBLE)?;
    if server < ours(settings.min_cluster_version) || minimum > ours(settings.version) {
        return Err(INCOMPATIBLE);
    }
    if text(headers, &CLUSTER_ID) != id_text(settings.cluster_id) {
        return Err(OTHER_CLUSTER);
    }
    Ok(())
}

/// The state that the sender was restored from, if it presents one.
pub(crate) fn restored_state(headers: &HeaderMap) -> Option<&str> {
    Some(text(headers, &RESTORED_STATE)).filter(|state| !state.is_empty())
}

/// The random number of the sender's process; `None` for etcd.
pub(crate) fn process(headers: &HeaderMap) -> Option<u64> {
    parse_id(text(headers, &PROCESS))
}

/// The sender's peer URLs, if there are any.
pub(crate) fn peer_urls(headers: &HeaderMap) -> Vec<String> {
    text(headers, &PEER_URLS).split(',').filter(|url| !url.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use super::*;

    fn settings() -> Settings {
        let urls = vec!["http://a:1".to_owned(), "http://b:2".to_owned()];
        Settings::new(0xab, 0xcdef, urls, "unused".into(), Duration::from_secs(1))
    }

    #[test]
    fn headers_of_the_same_cluster_are_accepted() {
        let headers = introduction(&settings());
        assert_eq!(check(&settings(), &headers), Ok(()));
        assert_eq!(text(&headers, &FROM), "ab");
        assert_eq!(peer_urls(&headers), ["http://a:1", "http://b:2"]);
        let other = Settings { cluster_id: 1, ..settings() };
        assert_eq!(check(&other, &headers), Err(OTHER_CLUSTER));
    }

    #[test]
    fn incompatible_versions_are_refused() {
        let verdict = |server: Option<&'static str>, minimum: Option<&'static str>| {
            let mut headers = introduction(&settings());
            headers.remove(VERSION);
            headers.remove(MIN_VERSION);
            for (name, value) in [(VERSION, server), (MIN_VERSION, minimum)] {
                value.map(|value| headers.insert(name, HeaderValue::from_static(value)));
            }
            check(&settings(), &headers)
        };
        assert_eq!(verdict(Some("3.5.1"), Some("3.0.0")), Ok(()));
        assert_eq!(verdict(Some("3.8.0-alpha.0"), Some("3.0.0")), Ok(()), "newer, but modest");
        assert_eq!(verdict(Some("3.0.0"), None), Ok(()));
        assert_eq!(verdict(Some("2.3.8"), Some("2.1.0")), Err(INCOMPATIBLE), "too old");
        assert_eq!(verdict(Some("3.9.0"), Some("3.8.0")), Err(INCOMPATIBLE), "wants newer ones");
        assert_eq!(verdict(None, None), Err(INCOMPATIBLE), "2.0 did not say");
        for odd in ["3", "3.5", "three.five.one", "", "3.5.x", "-3.5.1"] {
            assert_eq!(verdict(Some(odd), Some("3.0.0")), Err(INCOMPATIBLE), "{odd}");
        }
    }

    #[test]
    fn only_hexadecimal_ids_are_parsed() {
        assert_eq!(parse_id("8e9e05c52164694d"), Some(0x8e9e_05c5_2164_694d));
        for odd in ["", "+1", "-1", "x", "0x1", "11112222333344445", " 1"] {
            assert_eq!(parse_id(odd), None, "{odd}");
        }
    }
}
