//! etcd's feature gates, and Cairn's own.
//!
//! Cairn accepts all of them, so that it starts with etcd's command lines. Many concern internals of etcd or
//! describe what Cairn always does, and have no effect.

use server::Feature;

use crate::flags::number;

/// The gates with their stages of maturity, such as alpha or beta, and their defaults. The defaults are those
/// of etcd 3.7.5, except that `CompactHashCheck` is on, because that check costs next to nothing in Cairn.
const GATES: [(&str, &str, bool); 15] = [
    ("AllAlpha", ALPHA, false),
    ("AllBeta", BETA, false),
    ("CompactHashCheck", ALPHA, true),
    // Cairn never waits for the log to renew a lease.
    ("FastLeaseKeepAlive", BETA, true),
    ("InitialCorruptCheck", ALPHA, false),
    // The leadership moves to the member that reaches a quorum fastest.
    ("LeaderPlacement", OWN, true),
    // Cairn always checkpoints the remaining times of leases, and always persists them.
    ("LeaseCheckpoint", ALPHA, false),
    ("LeaseCheckpointPersist", ALPHA, false),
    // Cairn accepts writes during a defragmentation.
    ("NonBlockingDefrag", LATER, false),
    // Cairn never rejects the revocation of an expired lease because of too many requests.
    ("PriorityRequest", ALPHA, false),
    // Followers count themselves towards the quorum of a read or a commit.
    ("QuorumShortcuts", OWN, true),
    // Accepted with a warning: the operating system chooses the local address of connections to peers.
    ("SetMemberLocalAddr", ALPHA, false),
    ("StopGRPCServiceOnDefrag", ALPHA, false),
    // This gate concerns etcd's read buffer, which Cairn does not have.
    ("TxnModeWriteWithSharedBuffer", BETA, true),
    // A watch's progress request causes extra progress notifications for a short time.
    ("WatchProgressBursts", OWN, true),
];

const ALPHA: &str = "ALPHA";
const BETA: &str = "BETA";
/// The stage of a gate that etcd has added after 3.7. `AllAlpha` affects such a gate, but the metrics omit
/// it.
const LATER: &str = "";
/// The stage of Cairn's own gates. `AllAlpha` and `AllBeta` do not affect them.
const OWN: &str = "CAIRN";

/// Parses a list such as `A=true,B=false`. If a gate is listed more than once, its last value counts.
///
/// # Errors
/// etcd's message for a malformed list or an unknown gate.
pub(crate) fn parse(text: &str) -> Result<Vec<(&'static str, bool)>, String> {
    let mut switched = Vec::new();
    for item in text.split(',').filter(|item| !item.is_empty()) {
        let (name, value) = match item.split_once('=') {
            Some((name, value)) => (name.trim(), value.trim()),
            None => return Err(format!("missing bool value for {}", item.trim())),
        };
        let on = number::boolean(value).map_err(|_| {
            format!(
                "invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax"
            )
        })?;
        let Some((known, ..)) = GATES.iter().find(|(known, ..)| *known == name) else {
            return Err(format!("unrecognized feature gate: {name}"));
        };
        switched.retain(|(other, _)| other != known);
        switched.push((*known, on));
    }
    Ok(switched)
}

/// Checks a list of gates.
///
/// # Errors
/// etcd's message if a gate is on and another one that it requires is off.
pub(crate) fn check(text: &str) -> Result<(), String> {
    parse(text)?;
    if is_on(text, "LeaseCheckpointPersist") && !is_on(text, "LeaseCheckpoint") {
        return Err("enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                    LeaseCheckpoint"
            .to_owned());
    }
    Ok(())
}

/// Whether `gate` is on under the list `text`. A value for the gate itself overrides `AllAlpha` or `AllBeta`.
pub(crate) fn is_on(text: &str, gate: &str) -> bool {
    let switched = parse(text).unwrap_or_default();
    GATES.iter().any(|row| row.0 == gate && state(&switched, *row))
}

/// All gates of etcd 3.7, for the metrics.
pub(crate) fn list(text: &str) -> Vec<Feature> {
    let switched = parse(text).unwrap_or_default();
    let feature = |row: &(&'static str, &'static str, bool)| Feature {
        name: row.0,
        stage: row.1,
        is_on: state(&switched, *row),
    };
    GATES.iter().filter(|row| [ALPHA, BETA].contains(&row.1)).map(feature).collect()
}

/// Whether a gate is on. `switched` is the parsed list. The gate's own value in it takes precedence, then the
/// value of `AllAlpha` or `AllBeta` for the gate's stage, and then the gate's default.
fn state(switched: &[(&str, bool)], (name, stage, default): (&str, &str, bool)) -> bool {
    let switch = |name: &str| switched.iter().find(|(other, _)| *other == name).map(|(_, on)| *on);
    let of_stage = match stage {
        BETA => switch("AllBeta"),
        OWN => None,
        _ => switch("AllAlpha"),
    };
    switch(name).or(of_stage).unwrap_or(default)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(text: &str) -> Vec<&'static str> {
        list(text).iter().filter(|feature| feature.is_on).map(|feature| feature.name).collect()
    }

    #[test]
    fn a_feature_gate_is_set_by_name_or_by_stage() {
        assert_eq!(on(""), ["CompactHashCheck", "FastLeaseKeepAlive", "TxnModeWriteWithSharedBuffer"]);
        assert_eq!(on("AllBeta=false"), ["CompactHashCheck"]);
        assert_eq!(on("AllBeta=false,AllAlpha=false"), [""; 0]);
        assert_eq!(
            on("AllBeta=false,FastLeaseKeepAlive=true,LeaseCheckpoint=true"),
            ["CompactHashCheck", "FastLeaseKeepAlive", "LeaseCheckpoint"]
        );
        assert_eq!(on("AllAlpha=true,AllBeta=true").len(), 11);
    }

    #[test]
    fn every_gate_can_be_switched_on_and_off() {
        for (name, ..) in GATES {
            let others = if name == "LeaseCheckpointPersist" { "LeaseCheckpoint=true," } else { "" };
            for value in [true, false] {
                let text = format!("{others}{name}={value}");
                assert_eq!((check(&text), is_on(&text, name)), (Ok(()), value), "{text}");
            }
        }
        assert!(check("Guess=true").is_err());
        assert!(check("LeaseCheckpointPersist=true").is_err());
    }
}
