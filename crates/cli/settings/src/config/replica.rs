//! `--replica-of`: the sources of a replica.

use std::time::Duration;

use super::join;
use super::url::{self, Url};
use crate::flags::Given;
use crate::invalid::Invalid;

/// The smallest allowed `--replica-max-lag`. On any real network, a replica would exceed a smaller limit
/// between two checks of its lag.
const SMALLEST_MAX_LAG: Duration = Duration::from_millis(100);

/// The peer URLs of the sources; empty without `--replica-of`.
///
/// # Errors
/// An address is invalid, the only source is this replica itself, or another flag conflicts with
/// `--replica-of`.
pub(super) fn sources(given: &Given) -> Result<Vec<String>, Invalid> {
    if given.duration("replica-max-lag")? < SMALLEST_MAX_LAG {
        return Err(Invalid::new(["replica-max-lag"], "--replica-max-lag must be at least 100ms"));
    }
    let words = given.words("replica-of");
    let mut sources: Vec<Url> = Vec::new();
    for word in words.iter().filter(|word| !word.trim().is_empty()) {
        let urls = Url::parse_list(&join::complete_url(word, join::scheme(given)));
        sources.extend(
            urls.map_err(|message| Invalid::new(["replica-of"], format!("--replica-of: {message}")))?,
        );
    }
    // The replica's own URLs are dropped, so that several replicas can share one list. If
    // `--initial-advertise-peer-urls` is not given, its default value counts as the replica's own URL only if
    // the replica listens there.
    let own = [given.urls("initial-advertise-peer-urls"), given.urls("listen-peer-urls")];
    let is_unused_default = |url: &Url| !given.has("initial-advertise-peer-urls") && !own[1].contains(url);
    sources.retain(|url| !own.iter().any(|own| own.contains(url)) || is_unused_default(url));
    if sources.is_empty() && !words.is_empty() {
        return Err(Invalid::new(
            ["replica-of"],
            "--replica-of lists no peer URL other than this replica's own; add the peer URL of a member or \
             of another replica",
        ));
    }
    if !sources.is_empty() && given.bool("force-new-cluster") {
        return Err(Invalid::new(
            ["force-new-cluster", "replica-of"],
            "--force-new-cluster cannot be combined with --replica-of; to turn a replica into a cluster, \
             run `cairn replica promote`",
        ));
    }
    Ok(url::strings(&sources))
}
