//! The keys that a server has when a job begins.

use std::net::SocketAddr;

use anyhow::Result;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use testkit::Random;

use super::Task;
use crate::keys::put_all;
use crate::scale::pods;

/// All keys begin with this.
pub(super) const PREFIX: &str = "/registry/pods/";

/// The number of different values, which are used in turn.
const VALUES: usize = 500;
const KEYS_PER_FOLDER: usize = 50;

/// A pod with all fields set. Its strings end with "Value".
const POD: &[u8] = include_bytes!("../../../crates/base/kubernetes/tests/data/core.v1.Pod.pb");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Size {
    Empty,
    FewKeys,
    FewPods,
    ManyKeys,
    ManyPods,
    /// For Cairn's own commands.
    MostKeys,
}

impl Size {
    pub(super) const ALL: [Size; 5] =
        [Size::FewKeys, Size::FewPods, Size::ManyKeys, Size::ManyPods, Size::MostKeys];

    pub(super) fn name(self) -> Option<&'static str> {
        Some(match self {
            Size::Empty => return None,
            Size::FewKeys => "few-keys",
            Size::FewPods => "few-pods",
            Size::ManyKeys => "many-keys",
            Size::ManyPods => "many-pods",
            Size::MostKeys => "most-keys",
        })
    }
}

pub(super) struct Input {
    /// The keys in their order, with their values.
    pub(super) pairs: Vec<(Bytes, Bytes)>,
    /// The ways in which the last key is printed.
    last_key: Vec<String>,
    key_bytes: usize,
    scale: f64,
}

impl Input {
    pub(super) fn new(size: Size, task: &Task) -> Result<Input> {
        let mut random = Random::new(task.seed);
        let values = match (size, &task.pods) {
            (Size::FewPods | Size::ManyPods, Some(file)) => pods::read(file)?,
            (Size::FewPods | Size::ManyPods, None) => varied_pods(&mut random),
            _ => (0..VALUES).map(|_| small_value(&mut random)).collect(),
        };
        let count = match size {
            Size::Empty => 0,
            Size::FewKeys | Size::FewPods => 100,
            Size::ManyKeys => scaled(100_000, task.scale),
            Size::ManyPods => scaled(4_000, task.scale),
            Size::MostKeys => scaled(200_000, task.scale),
        };
        Ok(Input::of(count, &values, &mut random, task.scale))
    }

    fn of(count: usize, values: &[Bytes], random: &mut Random, scale: f64) -> Input {
        let pair = |number: usize| {
            let folder = number / KEYS_PER_FOLDER;
            let place = number % KEYS_PER_FOLDER;
            let key = format!("{PREFIX}team-{folder:06}/app-{place:02}-{:08x}", random.next_u64() as u32);
            (Bytes::from(key), values[random.below(values.len())].clone())
        };
        let pairs: Vec<(Bytes, Bytes)> = (0..count).map(pair).collect();
        let spellings = |(key, _): &(Bytes, Bytes)| {
            let hex = key.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            vec![String::from_utf8_lossy(key).into_owned(), BASE64_STANDARD.encode(key), hex]
        };
        let last_key = pairs.last().map(spellings).unwrap_or_default();
        Input { key_bytes: pairs.iter().map(|(key, _)| key.len()).sum(), pairs, last_key, scale }
    }

    /// A number of requests, multiplied by `--scale`.
    pub(super) fn scaled(&self, count: usize) -> usize {
        scaled(count, self.scale)
    }

    /// So many pairs in their order, which end with the last. They repeat if there are too few.
    pub(super) fn some(&self, count: usize) -> impl Iterator<Item = &(Bytes, Bytes)> {
        let all = self.pairs.len();
        self.pairs.iter().cycle().skip(all - count % all).take(count)
    }

    /// Puts all keys, and returns the revision. The last key is also the last event.
    pub(super) fn store(&self, address: SocketAddr) -> Result<i64> {
        let Some((last, others)) = self.pairs.split_last() else { return Ok(1) };
        put_all(address, others.iter().cloned())?;
        put_all(address, [last.clone()].into_iter())
    }

    /// The number of bytes at the end of an output that contain the last key: a byte takes at most four when
    /// it is printed.
    pub(super) fn tail_length(&self) -> usize {
        self.pairs.last().map_or(0, |(_, value)| 4 * value.len()) + 1_000
    }

    /// True if the end of an output has the last key.
    pub(super) fn is_last_in(&self, output: &[u8]) -> bool {
        let tail = String::from_utf8_lossy(&output[output.len().saturating_sub(self.tail_length())..]);
        self.last_key.iter().any(|key| tail.contains(key))
    }

    /// True if an output of this length has room for all keys, and ends with the last.
    pub(super) fn is_all_in(&self, length: usize, end: &[u8]) -> bool {
        length >= self.key_bytes && self.is_last_in(end)
    }
}

fn scaled(count: usize, scale: f64) -> usize {
    (count as f64 * scale).ceil() as usize
}

fn letter(random: &mut Random) -> u8 {
    b'a' + (random.next_u64() % 26) as u8
}

/// JSON of 50 to 150 bytes.
fn small_value(random: &mut Random) -> Bytes {
    let text: String = (0..25 + random.below(100)).map(|_| char::from(letter(random))).collect();
    format!(r#"{{"port":{},"owner":"{text}"}}"#, 10_000 + random.below(50_000)).into()
}

/// Copies of [`POD`] with other strings of the same length.
fn varied_pods(random: &mut Random) -> Vec<Bytes> {
    const END: &[u8] = b"Value";
    let places: Vec<usize> = (0..POD.len()).filter(|&at| POD[at..].starts_with(END)).collect();
    let vary = |_| {
        let mut pod = POD.to_vec();
        places.iter().for_each(|&at| pod[at..at + END.len()].fill_with(|| letter(random)));
        Bytes::from(pod)
    };
    (0..VALUES).map(vary).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(seed: u64) -> Input {
        let mut random = Random::new(seed);
        Input::of(120, &[small_value(&mut random), small_value(&mut random)], &mut random, 1.0)
    }

    #[test]
    fn a_seed_decides_the_sorted_keys() {
        assert!(input(1).pairs == input(1).pairs && input(1).pairs != input(2).pairs);
        let input = input(3);
        assert!(input.pairs.is_sorted());
        for count in [1, 120, 250] {
            assert_eq!((input.some(count).count(), input.some(count).last()), (count, input.pairs.last()));
        }
    }

    #[test]
    fn an_output_that_lacks_its_beginning_or_its_end_is_not_complete() {
        let input = input(1);
        let is_complete = |pairs: &[(Bytes, Bytes)]| {
            let output: Vec<u8> = pairs.iter().flat_map(|(key, _)| [key, &b"\n"[..]].concat()).collect();
            input.is_all_in(output.len(), &output)
        };
        assert!(is_complete(&input.pairs));
        assert!(!is_complete(&input.pairs[..119]) && !is_complete(&input.pairs[10..]));
    }
}
