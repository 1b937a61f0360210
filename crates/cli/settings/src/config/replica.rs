//! `--replica-of`: the sources of a replica.

use std::time::Duration;

use super::join;
use super::url::{self, Url};
use crate::flags::Given;

/// A shorter `--replica-max-lag` would expire between two checks on any real network.
const SHORTEST_LAG: Duration = Duration::from_millis(100);

/// The peer URLs of the sources; empty without `--replica-of`.
///
/// # Errors
/// An address is invalid, there is no source but this process, or another flag contradicts it.
pub(super) fn sources(given: &Given) -> Result<Vec<String>, String> {
    if given.duration("replica-max-lag")? < SHORTEST_LAG {
        return Err("--replica-max-lag must be at least 100ms".to_owned());
    }
    let words = given.words("replica-of");
    let mut sources: Vec<Url> = Vec::new();
    for word in words.iter().filter(|word| !word.trim().is_empty()) {
        let urls = Url::parse_list(&join::full(word, join::scheme(given)));
        sources.extend(urls.map_err(|message| format!("--replica-of: {message}"))?);
    }
    // All replicas of one level may have the same list.
    let own = [given.urls("initial-advertise-peer-urls"), given.urls("listen-peer-urls")];
    let is_default = |url: &Url| !given.has("initial-advertise-peer-urls") && !own[1].contains(url);
    sources.retain(|url| !own.iter().any(|own| own.contains(url)) || is_default(url));
    if sources.is_empty() && !words.is_empty() {
        return Err("--replica-of names no source other than this process".to_owned());
    }
    if !sources.is_empty() && given.bool("force-new-cluster") {
        return Err(
            "--force-new-cluster is for members; `cairn replica promote` turns a replica into a cluster"
                .to_owned(),
        );
    }
    Ok(url::strings(&sources))
}
