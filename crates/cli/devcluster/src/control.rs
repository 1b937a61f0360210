//! The controls, which are the requests that a test sends to the control port, and how they are parsed from a
//! URL.

use std::time::Duration;

use crate::error::Error;

/// The paths of the controls, without the leading slash.
pub(crate) const NAMES: [&str; 15] = [
    "status",
    "advance",
    "expire",
    "kill",
    "restart",
    "pause",
    "resume",
    "partition",
    "heal",
    "cut-watches",
    "hold",
    "release",
    "compact",
    "fill-quota",
    "free-quota",
];

/// A fault of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The member's connections are broken, and its ports refuse new ones.
    Killed,
    /// The member's clock and all its connections stall.
    Paused,
    /// The member's connections to other members stall. Clients still reach it.
    Partitioned,
}

/// A request to the control port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    Status,
    /// Advances the lease clock.
    Advance(Duration),
    /// Expires the lease of the key with this name. The name can also be that of a lock or an election, whose
    /// holder then loses its lease.
    Expire(String),
    /// Injects a fault into a member, by default the leader.
    Inject(Fault, Option<String>),
    /// Ends a fault of the named member, by default of all members that have this fault.
    Recover(Fault, Option<String>),
    /// Ends all watch streams with the code `Unavailable`.
    CutWatches,
    /// Stalls the connections of clients, and ends all watch streams. Each member has a second client URL,
    /// its bypass endpoint, which is not stalled.
    Hold,
    /// Ends a [`Control::Hold`].
    Release,
    /// Compacts up to a revision, by default the current one.
    Compact(Option<i64>),
    /// Raises the NOSPACE alarm, so that writes fail.
    FillQuota,
    /// Clears the NOSPACE alarm.
    FreeQuota,
}

impl Control {
    pub(crate) fn parse(path: &str, query: &str) -> Result<Self, Error> {
        let mut parameters: Vec<(String, String)> =
            form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let mut take = |name: &str| {
            let position = parameters.iter().position(|(given, _)| given == name)?;
            Some(parameters.remove(position).1)
        };
        let control = match path.strip_prefix('/').unwrap_or(path) {
            "status" => Self::Status,
            "advance" => Self::Advance(duration(take("by"))?),
            "expire" => Self::Expire(key(take("key"))?),
            "kill" => Self::Inject(Fault::Killed, take("member")),
            "restart" => Self::Recover(Fault::Killed, take("member")),
            "pause" => Self::Inject(Fault::Paused, take("member")),
            "resume" => Self::Recover(Fault::Paused, take("member")),
            "partition" => Self::Inject(Fault::Partitioned, take("member")),
            "heal" => Self::Recover(Fault::Partitioned, take("member")),
            "cut-watches" => Self::CutWatches,
            "hold" => Self::Hold,
            "release" => Self::Release,
            "compact" => Self::Compact(take("revision").map(|text| revision(&text)).transpose()?),
            "fill-quota" => Self::FillQuota,
            "free-quota" => Self::FreeQuota,
            _ => return Err(Error::UnknownControl(path.to_owned())),
        };
        match parameters.first() {
            Some((name, _)) => {
                Err(Error::Invalid(format!("unknown or repeated parameter {name:?} for {path}")))
            }
            None => Ok(control),
        }
    }
}

fn duration(text: Option<String>) -> Result<Duration, Error> {
    let text =
        text.ok_or_else(|| Error::Invalid("a duration is required, as in /advance?by=60s".to_owned()))?;
    let nanos = go_compat::duration::parse(&text).ok().and_then(|nanos| u64::try_from(nanos).ok());
    nanos.map(Duration::from_nanos).ok_or_else(|| {
        Error::Invalid(format!(
            "invalid duration {text:?}: it needs a unit and must be between 0 and 292 years, as in 60s or 1h30m"
        ))
    })
}

fn key(text: Option<String>) -> Result<String, Error> {
    let key = text.filter(|key| !key.is_empty());
    key.ok_or_else(|| Error::Invalid("a key is required, as in /expire?key=owner".to_owned()))
}

fn revision(text: &str) -> Result<i64, Error> {
    let revision = text.parse().ok().filter(|revision| *revision > 0);
    revision
        .ok_or_else(|| Error::Invalid(format!("invalid revision {text:?}: it must be a positive integer")))
}
