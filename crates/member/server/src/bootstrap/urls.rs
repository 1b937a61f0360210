//! Compares two lists of URLs as etcd does: host names are resolved, so `http://127.0.0.1:2380` equals
//! `http://host:2380` if `host` resolves to 127.0.0.1.

/// True if each URL of one list has an equal one in the other.
pub(crate) fn equal(some: &[String], others: &[String]) -> bool {
    if some.len() != others.len() {
        return false;
    }
    let sorted = |urls: &[String], show: fn(&str) -> String| {
        let mut urls: Vec<String> = urls.iter().map(|url| show(url)).collect();
        urls.sort();
        urls
    };
    sorted(some, str::to_owned) == sorted(others, str::to_owned)
        || sorted(some, resolved) == sorted(others, resolved)
}

/// Replaces the host name in a URL by its address. `localhost`, and a name that cannot be resolved, stay as
/// they are.
fn resolved(url: &str) -> String {
    let Some((scheme, after_scheme)) = url.split_once("://") else { return url.to_owned() };
    let (host, path) = after_scheme.split_once('/').map_or((after_scheme, ""), |(host, path)| (host, path));
    let Some((host_name, port)) = host.rsplit_once(':') else { return url.to_owned() };
    let Some(port) = port.parse().ok().filter(|_| host_name != "localhost") else { return url.to_owned() };
    let host_name = host_name.trim_start_matches('[').trim_end_matches(']');
    match dns::addresses(host_name, port).unwrap_or_default().first() {
        Some(address) => format!("{scheme}://{address}/{path}"),
        None => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_does_not_matter_but_number_does() {
        let urls = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        let a = "http://127.0.0.1:1";
        let b = "http://127.0.0.2:2";
        assert!(equal(&urls(&[a, b]), &urls(&[b, a])));
        assert!(!equal(&urls(&[a]), &urls(&[a, b])));
        assert!(!equal(&urls(&[a]), &urls(&[b])));
        assert!(!equal(&urls(&["http://localhost:1"]), &urls(&[a])), "as in etcd");
    }
}
