//! The keys of an import file, after they are checked and renamed by `--to-prefix`.
//!
//! The keys are copied to an unnamed temporary file. So memory does not grow with the values, standard input
//! can be read repeatedly, and an edit of the file after the plan was shown changes nothing.

use std::cell::RefCell;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write as _};

use bytes::{Bytes, BytesMut};
use go_compat::flags::Flags;
use go_compat::text;
use tempfile::SpooledTempFile;

use super::formats::{self, Entry, FileInfo};
use crate::base::failure::Failure;
use crate::base::human;
use crate::commands::keys::meter::Meter;

/// A copy below this size stays in memory, and needs no writable directory.
const MAX_BYTES_IN_MEMORY: usize = 16 << 20;
/// The most keys in a *part*, a group of keys that are processed together. It is a multiple of 127, the
/// number of keys in a request with the default `--max-txn-ops`.
const PART_KEYS: usize = 32 * 127;
/// A part ends once it has this many bytes.
const PART_BYTES: u64 = 4 << 20;
/// The bytes of the copy that are written or read at once, and that share an allocation.
const BLOCK: usize = 64 << 10;

/// A checked import file. `name` is for messages, `copy` has the entries, and `count` is their number.
pub(super) struct Source {
    name: String,
    copy: RefCell<SpooledTempFile>,
    pub(super) info: FileInfo,
    pub(super) count: usize,
    /// The prefix that is replaced, and its replacement.
    moved: Option<(Bytes, Bytes)>,
}

/// The failure for a line of a file.
fn refusal(name: &str, line: u64, why: &str) -> Failure {
    Failure::from(format!("nothing was written: {name}, line {line}: {why}"))
}

fn copy_error(error: &io::Error) -> String {
    format!(
        "cannot write a temporary file ({}); set TMPDIR to a writable directory with free space",
        go_compat::system_words(error)
    )
}

fn is_separator(byte: &&u8) -> bool {
    b"/:".contains(byte)
}

/// Whether a prefix ends in the middle of a name, and not with punctuation such as a separator.
fn ends_in_name(prefix: &[u8]) -> bool {
    prefix.last().is_some_and(|last| !last.is_ascii_punctuation())
}

/// The new name of the key that consists of `from` and `rest`, with `to` instead of `from`. Two special cases
/// avoid a missing or a doubled separator between `to` and `rest`.
fn moved_key(from: &[u8], to: &[u8], rest: &[u8]) -> Vec<u8> {
    match rest.first().filter(is_separator) {
        // `to` is put before the whole key, and neither has a separator where they meet, so a slash is
        // inserted. Keys from Consul, for example, have no leading slash.
        None if from.is_empty() && ends_in_name(to) => [to, b"/", rest].concat(),
        // `/staging/` in place of `/prod` would double the slash.
        Some(first) if to.last() == Some(first) && from.last() != Some(first) => [to, &rest[1..]].concat(),
        _ => [to, rest].concat(),
    }
}

/// Finds two keys that have the same pair of hashes, and returns their line numbers.
fn duplicate(hashes_and_lines: &mut [(u64, u64, u64)]) -> Option<(u64, u64)> {
    hashes_and_lines.sort_unstable();
    let mut pairs = hashes_and_lines.windows(2);
    pairs.find(|pair| (pair[0].0, pair[0].1) == (pair[1].0, pair[1].1)).map(|pair| (pair[0].2, pair[1].2))
}

/// Gives the new prefix `to` the separator that `from` ends with. `/staging` in place of `/prod/` means
/// `/staging/`, and `staging` in place of `prod:` means `staging:`.
fn with_separator(from: &[u8], to: Bytes) -> Bytes {
    match from.last().filter(is_separator) {
        Some(last) if ends_in_name(&to) => [&to[..], &[*last]].concat().into(),
        _ => to,
    }
}

impl Source {
    pub(super) fn read(path: &str, flags: &Flags) -> Result<Source, Failure> {
        let to = text::bytes(flags.text("to-prefix"));
        if to.is_empty() && (flags.is_given("to-prefix") || flags.is_given("from-prefix")) {
            return Err(Failure::args("--to-prefix must not be empty, and --from-prefix needs --to-prefix"));
        }
        let unreadable = |error: io::Error| format!("open {path}: {}", go_compat::system_words(&error));
        let (name, mut input): (&str, Box<dyn Read>) = match path {
            "-" => ("standard input", Box::new(io::stdin())),
            _ => (path, Box::new(File::open(path).map_err(unreadable)?)),
        };
        let mut copy = BufWriter::with_capacity(BLOCK, SpooledTempFile::new(MAX_BYTES_IN_MEMORY));
        let mut meter = Meter::new("Reading");
        // To find duplicates, each key is represented by two hashes, because keys can be long.
        let hashers = [RandomState::new(), RandomState::new()];
        let hashed = |key: &Bytes, line| (hashers[0].hash_one(key), hashers[1].hash_one(key), line);
        let mut seen: Vec<(u64, u64, u64)> = Vec::new();
        // The longest prefix that all keys share.
        let mut common: Option<Vec<u8>> = None;
        let info = formats::read(&mut *input, &mut |Entry { key, value, lease, is_lock, line }| {
            let common = common.get_or_insert_with(|| key.to_vec());
            common.truncate(common.iter().zip(&key).take_while(|(one, other)| one == other).count());
            seen.push(hashed(&key, line));
            meter.show(seen.len(), None);
            // A record in the copy has five 64-bit numbers, followed by the key and the value.
            let head = [key.len() as u64, value.len() as u64, lease.cast_unsigned(), is_lock.into(), line]
                .map(u64::to_le_bytes);
            let record = [head.as_flattened(), &key[..], &value[..]];
            record.into_iter().try_for_each(|bytes| copy.write_all(bytes)).map_err(|error| copy_error(&error))
        });
        let info = info.map_err(|parse_error| refusal(name, parse_error.line, &parse_error.why))?;
        if info.is_partial && !flags.is_set("partial") {
            return Err(Failure::from(format!(
                "nothing was written: {name} is incomplete: it has {}, but its field \"more\" or \"count\" \
                 shows that the range has more. Export it again without a limit or a filter, or add --partial \
                 to import only these keys",
                human::count(seen.len(), "key", "keys")
            )));
        }
        if let Some((first, second)) = duplicate(&mut seen) {
            return Err(refusal(name, second, &format!("duplicate key: this key is also on line {first}")));
        }
        drop(meter);
        let from = match flags.is_given("from-prefix") {
            true => text::bytes(flags.text("from-prefix")),
            false => info.prefix.clone(),
        };
        let common = common.unwrap_or_default();
        let to = with_separator(&from, to);
        // Whether all keys have a slash right after the old prefix, so that the new names are well formed
        // anyway.
        let is_folder = common.get(from.len()) == Some(&b'/');
        if !from.is_empty() && !to.is_empty() && !is_folder && from.ends_with(b"/") != to.ends_with(b"/") {
            let [from, to] = [&from, &to].map(|prefix| human::key(prefix));
            eprintln!(
                "Note: the prefix {to} replaces {from}, and only one of them ends with a slash. Check the \
                 resulting key names."
            );
        }
        if from.is_empty() && !to.is_empty() {
            eprintln!(
                "Note: {} is put before each whole key. To replace a prefix of the keys instead, add \
                 --from-prefix.",
                human::key(&to)
            );
        }
        info.notes.iter().for_each(|note| eprintln!("Note: {note}."));
        let copy = RefCell::new(copy.into_inner().map_err(|error| copy_error(error.error()))?);
        // Two keys that differ only in a separator after the old prefix, as `a` and `/a` do, can get the same
        // new name. That is impossible if all keys share the byte after the old prefix, or if both prefixes
        // end with the same separator.
        let keeps_separator = from.last().filter(is_separator).is_some_and(|last| to.last() == Some(last));
        let can_collide = common.len() <= from.len() && !keeps_separator;
        let moved = (!to.is_empty()).then_some((from, to));
        let source = Source { name: name.to_owned(), copy, info, count: seen.len(), moved };
        if can_collide && source.moved.is_some() {
            seen.clear();
            for part in source.parts() {
                seen.extend(part?.iter().map(|entry| hashed(&entry.key, entry.line)));
            }
            if let Some((first, second)) = duplicate(&mut seen) {
                let why = format!(
                    "--to-prefix gives this key the same name as the one on line {first}, since they differ \
                     only in a separator. Remove or rename one of them"
                );
                return Err(refusal(name, second, &why));
            }
        }
        Ok(source)
    }

    /// Whether the export is older than `revision`, supposing that the file is from the same cluster. False
    /// if the keys are renamed.
    pub(super) fn predates(&self, revision: i64) -> bool {
        self.moved.is_none() && self.info.revision.is_some_and(|exported| exported < revision)
    }

    /// The failure for a key that cannot be imported.
    pub(super) fn refusal(&self, entry: &Entry, why: &str) -> Failure {
        refusal(&self.name, entry.line, &format!("{} {why}", human::key(&entry.key)))
    }

    /// All keys in the order of the file, some at a time.
    pub(super) fn parts(&self) -> impl Iterator<Item = Result<Vec<Entry>, Failure>> {
        let mut offset = 0;
        let mut left = self.count;
        std::iter::from_fn(move || {
            let part = (left > 0).then(|| self.part(&mut offset, left.min(PART_KEYS)))?;
            left -= part.as_ref().map_or(left, Vec::len);
            Some(part)
        })
    }

    fn part(&self, offset: &mut u64, limit: usize) -> Result<Vec<Entry>, Failure> {
        let mut copy = self.copy.borrow_mut();
        let end = copy.seek(SeekFrom::Start(*offset))? + PART_BYTES;
        let mut copy = BufReader::with_capacity(BLOCK, &mut *copy);
        let mut part = Vec::with_capacity(limit);
        let mut block = BytesMut::with_capacity(BLOCK);
        while part.len() < limit && *offset < end {
            let mut head = [[0_u8; 8]; 5];
            copy.read_exact(head.as_flattened_mut())?;
            let [key_length, value_length, lease, lock, line] = head.map(u64::from_le_bytes);
            block.resize((key_length + value_length) as usize, 0);
            copy.read_exact(&mut block)?;
            *offset += (size_of_val(&head) + block.len()) as u64;
            let key = block.split_to(key_length as usize).freeze();
            let value = block.split().freeze();
            part.push(self.renamed(Entry {
                key,
                value,
                lease: lease.cast_signed(),
                is_lock: lock != 0,
                line,
            })?);
        }
        Ok(part)
    }

    fn renamed(&self, entry: Entry) -> Result<Entry, Failure> {
        let Some((from, to)) = &self.moved else { return Ok(entry) };
        let Some(rest) = entry.key.strip_prefix(&from[..]) else {
            let why = format!("does not begin with {}, which --to-prefix replaces", human::key(from));
            return Err(self.refusal(&entry, &why));
        };
        Ok(Entry { key: moved_key(from, to, rest).into(), ..entry })
    }
}
