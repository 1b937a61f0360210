//! `--join`: one command line for all machines of a cluster.

use std::net::Ipv6Addr;

use super::url::Url;
use super::{Source, default_cluster};
use crate::flags::Given;
use crate::invalid::Invalid;

/// The default port for peers.
const PEER_PORT: u16 = 2380;

/// The machines of a cluster, if `--join` names them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Join {
    /// The machines' peer URLs; empty without `--join`.
    pub addresses: Vec<Url>,
    /// The addresses that were written without a port, and got the default one.
    pub without_port: Vec<Url>,
    /// The number of initial members, which are the first machines of the list (`--cluster-size`).
    pub cluster_size: usize,
}

impl Join {
    /// Reads `--join` and `--cluster-size`.
    ///
    /// # Errors
    /// An address is invalid, there are too few, or another flag names the members too.
    pub(crate) fn new(given: &Given, source: Source) -> Result<Join, Invalid> {
        // Empty entries are dropped, since templates often end a list with a comma or a line break.
        let mut words = given.words("join");
        words.retain(|word| !word.trim().is_empty());
        if words.is_empty() && given.has("join") && !given.words("join").is_empty() {
            return Err(Invalid::new(
                ["join"],
                "--join is empty; list the host names or peer URLs of the members",
            ));
        }
        let size = usize::try_from(given.unsigned("cluster-size")).unwrap_or(usize::MAX);
        if words.is_empty() {
            return match size {
                0 => Ok(Join::default()),
                _ => Err(Invalid::new(
                    ["cluster-size"],
                    "--cluster-size requires --join; set --join, or remove --cluster-size",
                )),
            };
        }
        // If a configuration file sets `initial-cluster` to its default value, the setting counts as not
        // given, since sample files contain that value.
        let is_default = source == Source::File && given.text("initial-cluster") == default_cluster();
        let others = ["initial-cluster", "discovery-srv", "discovery-endpoints"];
        let is_set = |name: &&str| given.has(name) && !(is_default && *name == "initial-cluster");
        if let Some(other) = others.into_iter().find(is_set) {
            return Err(Invalid::new(
                [other, "join"],
                format!("--join cannot be combined with --{other}; remove one of them"),
            ));
        }
        let scheme = scheme(given);
        let mut addresses = Vec::new();
        let mut without_port = Vec::new();
        for word in &words {
            let url = Url::parse_list(&complete_url(word, scheme))
                .map_err(|message| Invalid::new(["join"], format!("--join: {message}")))?;
            for url in url {
                if addresses.contains(&url) {
                    return Err(Invalid::new(["join"], format!("--join lists {url} twice")));
                }
                if !has_port(word) {
                    without_port.push(url.clone());
                }
                addresses.push(url);
            }
        }
        match size {
            0 if addresses.len() == 1 => Err(Invalid::new(
                ["join"],
                format!(
                    "--join lists only {}; list all initial members, or add --cluster-size=1 if that \
                     machine creates the cluster alone",
                    addresses[0]
                ),
            )),
            size if size > addresses.len() => Err(Invalid::new(
                ["cluster-size", "join"],
                format!(
                    "--cluster-size={size} exceeds the number of addresses in --join ({}); list all initial \
                     members in --join, or lower --cluster-size",
                    addresses.len()
                ),
            )),
            0 => Ok(Join { cluster_size: addresses.len(), addresses, without_port }),
            cluster_size => Ok(Join { addresses, without_port, cluster_size }),
        }
    }

    /// The addresses whose port is uncertain: they were written without one, and the default port is missing
    /// from this machine's `listened` or `advertised` peer URLs. The operator may have meant this machine's
    /// port, and the default port may belong to another cluster on the same hosts.
    pub fn guessed(&self, listened: &[Url], advertised: &[Url]) -> &[Url] {
        let has_default = |urls: &[Url]| urls.iter().any(|url| url.port == PEER_PORT);
        if has_default(listened) && has_default(advertised) { &[] } else { &self.without_port }
    }

    /// True if `--join` is given.
    pub fn is_on(&self) -> bool {
        !self.addresses.is_empty()
    }
}

/// The scheme for peer addresses that were written without a scheme.
pub(super) fn scheme(given: &Given) -> &'static str {
    let is_secure = given.bool("peer-auto-tls") || !given.text("peer-cert-file").is_empty();
    if is_secure { "https" } else { "http" }
}

/// Completes an address: `a` becomes `http://a:2380`.
pub(super) fn complete_url(word: &str, scheme: &str) -> String {
    let word = word.trim();
    if word.contains("://") {
        return word.to_owned();
    }
    match (word.parse::<Ipv6Addr>().is_ok(), has_port(word)) {
        (true, _) => format!("{scheme}://[{word}]:{PEER_PORT}"),
        (_, true) => format!("{scheme}://{word}"),
        _ => format!("{scheme}://{word}:{PEER_PORT}"),
    }
}

/// Whether an entry names a port. An IPv6 address has one only if it is in brackets.
fn has_port(word: &str) -> bool {
    let word = word.trim();
    word.parse::<Ipv6Addr>().is_err() && word.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_addresses_and_urls_are_peer_urls() {
        for (word, url) in [
            ("a", "http://a:2380"),
            (" a.example:3380", "http://a.example:3380"),
            ("10.0.0.1", "http://10.0.0.1:2380"),
            ("::1", "http://[::1]:2380"),
            ("[::1]", "http://[::1]:2380"),
            ("[::1]:3380", "http://[::1]:3380"),
            ("https://a:1", "https://a:1"),
        ] {
            assert_eq!(complete_url(word, "http"), url);
            assert_eq!(has_port(word), !url.ends_with(":2380"), "{word}");
        }
    }

    #[test]
    fn the_default_port_is_uncertain_if_the_machine_uses_another() {
        let urls = |port| Url::parse_list(&format!("http://10.0.0.1:{port}")).expect("the URL is valid");
        let join = Join { without_port: urls(2380), ..Join::default() };
        for (listened, advertised, is_guess) in [(2380, 2380, false), (2382, 2380, true), (2380, 2382, true)]
        {
            assert_eq!(join.guessed(&urls(listened), &urls(advertised)) == urls(2380), is_guess);
        }
    }
}
