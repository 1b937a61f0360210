//! Reads `/metrics`: single values, and histograms, whose quantiles are computed as Prometheus does.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result};

/// A value without labels.
///
/// # Errors
/// The server does not answer, or has no such value.
pub(crate) fn gauge(address: SocketAddr, name: &str) -> Result<f64> {
    exported(address, name)?.with_context(|| format!("{address} has no {name}"))
}

/// The value of a series, if the server exports it. `name` includes the labels.
pub(crate) fn exported(address: SocketAddr, name: &str) -> Result<Option<f64>> {
    let text = read(address)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.map(|value| value.trim().parse()).transpose()?)
}

fn read(address: SocketAddr) -> Result<String> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    // With HTTP/1.0 the answer ends with the connection.
    write!(socket, "GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer)?;
    let (_, text) = answer.split_once("\r\n\r\n").context("a response without a body")?;
    Ok(text.to_owned())
}

/// The cumulative buckets of each histogram, by upper bound.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Histograms(BTreeMap<String, Vec<(f64, f64)>>);

impl Histograms {
    /// Reads the histograms of a server.
    ///
    /// # Errors
    /// The server does not answer.
    pub(crate) fn read(address: SocketAddr) -> Result<Histograms> {
        Ok(Histograms::parse(&read(address)?))
    }

    /// Histograms with labels are left out.
    fn parse(text: &str) -> Histograms {
        let mut all: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
        for line in text.lines() {
            if let Some((name, rest)) = line.split_once("_bucket{le=\"")
                && let Some((bound, count)) = rest.split_once("\"} ")
                && let (Ok(bound), Ok(count)) = (bound.parse(), count.trim().parse())
            {
                all.entry(name.to_owned()).or_default().push((bound, count));
            }
        }
        Histograms(all)
    }

    /// A quantile of the values since `before`; None if there are none.
    pub(crate) fn quantile_since(&self, before: &Histograms, name: &str, quantile: f64) -> Option<f64> {
        let earlier = before.0.get(name);
        let counted = self.0.get(name)?.iter().enumerate().map(|(at, (bound, count))| {
            let then = earlier.and_then(|buckets| buckets.get(at)).map_or(0.0, |bucket| bucket.1);
            (*bound, count - then)
        });
        let counted: Vec<(f64, f64)> = counted.collect();
        let all = counted.last()?.1;
        if all <= 0.0 {
            return None;
        }
        let rank = quantile * all;
        let mut below = 0.0;
        let mut from = 0.0;
        for (bound, count) in counted {
            if count >= rank {
                // There is no upper bound to interpolate.
                return Some(if bound.is_infinite() {
                    from
                } else {
                    from + (bound - from) * (rank - below) / (count - below)
                });
            }
            (below, from) = (count, bound);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn quantiles_are_those_of_prometheus_over_what_is_new() {
        let text = |counts: [u32; 4]| {
            let lines = ["0.001", "0.002", "0.004", "+Inf"].iter().zip(counts);
            lines.map(|(bound, count)| format!("sync_seconds_bucket{{le=\"{bound}\"}} {count}\n")).collect()
        };
        let parse = |counts| Histograms::parse(&String::from_iter::<[String; 1]>([text(counts)]));
        let before = parse([5, 5, 5, 5]);
        let after = parse([55, 95, 105, 106]);
        let at = |quantile| after.quantile_since(&before, "sync_seconds", quantile);
        assert!((at(0.5).unwrap() - 0.00102).abs() < 1e-4, "{:?}", at(0.5));
        assert!((at(0.95).unwrap() - 0.00319).abs() < 1e-4, "{:?}", at(0.95));
        assert_eq!(at(1.0), Some(0.004), "what lies beyond the last bound is not known");
        assert_eq!(after.quantile_since(&after, "sync_seconds", 0.5), None);
        assert_eq!(after.quantile_since(&before, "other", 0.5), None);
    }
}
