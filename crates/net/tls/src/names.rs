//! The subject alternative names of a certificate, and the name constraints with which a CA restricts the
//! certificates below it.

use std::net::IpAddr;

use signing::der::{self, CONTEXT_0, SEQUENCE};

// The kinds of names, by their tags.
const MAILBOX: u8 = 0x81;
const HOST: u8 = 0x82;
const URI: u8 = 0x86;
const ADDRESS: u8 = 0x87;

/// The alternative names of a certificate.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Names {
    pub(crate) hosts: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) mailboxes: Vec<String>,
    pub(crate) uris: Vec<String>,
}

/// The text of a name, which must be ASCII.
fn text(bytes: &[u8]) -> Result<String, String> {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.is_ascii() => Ok(text.to_owned()),
        _ => Err("x509: malformed alternative name".to_owned()),
    }
}

impl Names {
    /// Reads the extension with the alternative names. Kinds of names that [`Names`] has no field for are
    /// ignored.
    pub(crate) fn read(extension: &[u8]) -> Result<Names, String> {
        let mut names = Names::default();
        for (tag, name) in der::children(extension).ok_or("x509: invalid subject alternative names")? {
            match tag {
                HOST => names.hosts.push(text(name)?),
                MAILBOX => names.mailboxes.push(text(name)?),
                URI => names.uris.push(text(name)?),
                ADDRESS => {
                    let ipv4 = <[u8; 4]>::try_from(name).map(IpAddr::from);
                    let any = ipv4.or_else(|_| <[u8; 16]>::try_from(name).map(IpAddr::from));
                    names.addresses.push(any.map_err(|_| "x509: cannot parse an IP address")?);
                }
                _ => {}
            }
        }
        Ok(names)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.hosts.is_empty()
            && self.addresses.is_empty()
            && self.mailboxes.is_empty()
            && self.uris.is_empty()
    }

    /// Whether the certificate is valid for `host`: a name, or an address with or without brackets. As in Go,
    /// the common name does not count.
    pub(crate) fn contain(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if let Ok(address) = bare.parse::<IpAddr>() {
            return self.addresses.iter().any(|one| one.to_canonical() == address.to_canonical());
        }
        self.hosts.iter().any(|pattern| is_match(pattern, host))
    }
}

/// Whether a name matches a pattern, whose first DNS label may be `*`.
fn is_match(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let rest = |name: &str| name.split_once('.').map(|(_, rest)| rest.to_ascii_lowercase());
    match pattern.strip_prefix("*.") {
        Some(ending) => {
            !ending.is_empty() && rest(host) == Some(ending.to_ascii_lowercase()) && !host.starts_with('.')
        }
        None => !pattern.is_empty() && pattern != "*" && pattern.eq_ignore_ascii_case(host),
    }
}

/// The names that a CA may sign.
#[derive(Debug, Default)]
pub(crate) struct Constraints {
    permitted: Vec<Subtree>,
    excluded: Vec<Subtree>,
}

#[derive(Debug)]
enum Subtree {
    Host(String),
    Mailbox(String),
    Uri(String),
    /// An address and its mask.
    Network(Vec<u8>, Vec<u8>),
}

impl Constraints {
    /// Reads the extension. The second value is false if something in it is not understood.
    pub(crate) fn read(extension: &[u8]) -> Result<(Constraints, bool), String> {
        const MALFORMED: &str = "x509: invalid NameConstraints extension";
        const EXCLUDED: u8 = CONTEXT_0 + 1;
        let mut constraints = Constraints::default();
        let mut is_understood = true;
        let lists = der::children(extension).filter(|lists| !lists.is_empty()).ok_or(MALFORMED)?;
        for (tag, list) in lists {
            let subtrees = match tag {
                CONTEXT_0 => &mut constraints.permitted,
                EXCLUDED => &mut constraints.excluded,
                _ => return Err(MALFORMED.to_owned()),
            };
            for (tag, subtree) in der::inside(list).ok_or(MALFORMED)? {
                let subtree = der::inside(subtree).filter(|_| tag == SEQUENCE).ok_or(MALFORMED)?;
                let (tag, name) = *subtree.first().ok_or(MALFORMED)?;
                subtrees.push(match tag {
                    HOST => Subtree::Host(text(name)?),
                    MAILBOX => Subtree::Mailbox(text(name)?),
                    URI => Subtree::Uri(text(name)?),
                    ADDRESS if matches!(name.len(), 8 | 32) => {
                        let (address, mask) = name.split_at(name.len() / 2);
                        Subtree::Network(address.to_vec(), mask.to_vec())
                    }
                    ADDRESS => return Err(MALFORMED.to_owned()),
                    _ => {
                        is_understood = false;
                        continue;
                    }
                });
            }
        }
        Ok((constraints, is_understood))
    }

    /// Checks all names of a certificate.
    ///
    /// # Errors
    /// A name is not allowed. The message has the first such name.
    pub(crate) fn check(&self, names: &Names) -> Result<(), String> {
        let hosts = names.hosts.iter().map(|name| Name::Host(name));
        let mailboxes = names.mailboxes.iter().map(|name| Name::Mailbox(name));
        let uris = names.uris.iter().map(|name| Name::Uri(name));
        let addresses = names.addresses.iter().map(|address| Name::Address(*address));
        for name in hosts.chain(mailboxes).chain(uris).chain(addresses) {
            // The permitted subtrees restrict a name only if at least one of them is of that name's kind.
            let mut same_kind = self.permitted.iter().filter_map(|tree| name.is_in(tree, false)).peekable();
            if same_kind.peek().is_some() && !same_kind.any(|is_in| is_in) {
                return Err(format!("{name:?} is not permitted by any constraint"));
            }
            if self.excluded.iter().any(|tree| name.is_in(tree, true) == Some(true)) {
                return Err(format!("{name:?} is excluded by a constraint"));
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
enum Name<'a> {
    Host(&'a str),
    Mailbox(&'a str),
    Uri(&'a str),
    Address(IpAddr),
}

impl Name<'_> {
    /// Whether the name is in a subtree; `None` if the subtree is for another kind of name. `is_excluding` is
    /// true if the subtree is one that the CA excludes. Invalid names, and wildcards that could match, then
    /// count as inside it, so that they are refused.
    fn is_in(&self, tree: &Subtree, is_excluding: bool) -> Option<bool> {
        match (self, tree) {
            (Name::Host(name), Subtree::Host(tree)) => {
                // The wildcard `*.a.b` also covers `x.a.b`, so a constraint that excludes `x.a.b` excludes
                // the wildcard too.
                let wildcard_covers_excluded = || {
                    let (Some(ending), Some((_, rest))) = (name.strip_prefix("*."), tree.split_once('.'))
                    else {
                        return false;
                    };
                    ending.eq_ignore_ascii_case(rest)
                };
                Some(is_below(name, tree) || is_excluding && wildcard_covers_excluded())
            }
            (Name::Mailbox(name), Subtree::Mailbox(tree)) => {
                Some(match (name.rsplit_once('@'), tree.rsplit_once('@')) {
                    (Some((local, domain)), Some((tree_local, tree_domain))) => {
                        local == tree_local && domain.eq_ignore_ascii_case(tree_domain)
                    }
                    (Some((_, domain)), None) => is_below(domain, tree),
                    // An invalid mailbox is never permitted and always excluded.
                    (None, _) => is_excluding,
                })
            }
            (Name::Uri(uri), Subtree::Uri(tree)) => {
                let host = uri.parse::<http::Uri>().ok().and_then(|uri| uri.host().map(str::to_owned));
                // URI constraints are domains, so a URI whose host is an IP address counts as invalid.
                let host = host.filter(|host| !host.starts_with('[') && host.parse::<IpAddr>().is_err());
                Some(host.map_or(is_excluding, |host| is_below(&host, tree)))
            }
            (Name::Address(address), Subtree::Network(network, mask)) => {
                let bytes = match address {
                    IpAddr::V4(address) => address.octets().to_vec(),
                    IpAddr::V6(address) => address.octets().to_vec(),
                };
                let masked = |bytes: &[u8]| {
                    bytes.iter().zip(mask).map(|(byte, mask)| byte & mask).collect::<Vec<u8>>()
                };
                Some(bytes.len() == network.len() && masked(&bytes) == masked(network))
            }
            _ => None,
        }
    }
}

/// Whether `host` is the domain `tree` or one of its subdomains. If `tree` begins with a dot, only subdomains
/// match.
fn is_below(host: &str, tree: &str) -> bool {
    let host = host.to_ascii_lowercase();
    let tree = tree.to_ascii_lowercase();
    match host.strip_suffix(&tree) {
        None => false,
        Some(rest) => {
            tree.is_empty()
                || tree.starts_with('.') && !rest.is_empty()
                || rest.is_empty()
                || rest.ends_with('.')
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_one_label() {
        for (pattern, host, fits) in [
            ("a.example.org", "A.example.ORG", true),
            ("a.example.org", "a.example.org.", true),
            ("a.example.org", "b.example.org", false),
            ("*.example.org", "a.example.org", true),
            ("*.example.org", "a.b.example.org", false),
            ("*.example.org", "example.org", false),
            ("*.example.org", ".example.org", false),
            ("*", "a", false),
            ("a*.example.org", "ab.example.org", false),
            ("", "", false),
        ] {
            assert_eq!(is_match(pattern, host), fits, "{pattern} {host}");
        }
    }

    #[test]
    fn an_address_is_the_same_in_all_its_forms() {
        let names = Names { addresses: vec![IpAddr::from([10, 0, 0, 1])], ..Names::default() };
        assert!(names.contain("10.0.0.1") && names.contain("[::ffff:10.0.0.1]"));
        assert!(!names.contain("10.0.0.2") && !names.contain("a"));
        let named = Names { hosts: vec!["10.0.0.1".to_owned()], ..Names::default() };
        assert!(!named.contain("10.0.0.1"), "an address is no host name");
    }

    #[test]
    fn constraints_apply_to_names_of_their_kind() {
        let host = |name: &str| Names { hosts: vec![name.to_owned()], ..Names::default() };
        let mailbox = |name: &str| Names { mailboxes: vec![name.to_owned()], ..Names::default() };
        let uri = |name: &str| Names { uris: vec![name.to_owned()], ..Names::default() };
        let address = |name: [u8; 4]| Names { addresses: vec![IpAddr::from(name)], ..Names::default() };
        let limits = Constraints {
            permitted: vec![
                Subtree::Host("example.org".to_owned()),
                Subtree::Network(vec![10, 0, 0, 0], vec![255, 0, 0, 0]),
                Subtree::Mailbox("example.org".to_owned()),
                Subtree::Uri(".example.org".to_owned()),
            ],
            excluded: vec![
                Subtree::Host("x.example.org".to_owned()),
                Subtree::Mailbox("eve@example.org".to_owned()),
            ],
        };
        for (names, is_good) in [
            (host("example.org"), true),
            (host("a.Example.org"), true),
            (host("badexample.org"), false),
            (host("example.com"), false),
            (host("a.x.example.org"), false),
            (host("*.example.org"), false),
            (host("*.a.example.org"), true),
            (address([10, 1, 2, 3]), true),
            (address([11, 1, 2, 3]), false),
            (mailbox("ann@example.org"), true),
            (mailbox("eve@EXAMPLE.org"), false),
            (mailbox("ann@example.com"), false),
            (mailbox("ann"), false),
            (uri("spiffe://a.example.org/x"), true),
            (uri("spiffe://example.org/x"), false),
            (uri("https://10.0.0.1/"), false),
            (Names::default(), true),
        ] {
            assert_eq!(limits.check(&names).is_ok(), is_good, "{names:?}");
        }
        let only_addresses =
            Constraints { permitted: vec![Subtree::Network(vec![0; 4], vec![0; 4])], excluded: Vec::new() };
        assert!(only_addresses.check(&host("anything")).is_ok());
    }
}
