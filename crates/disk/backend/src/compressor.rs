//! Compresses long values one by one with zstd, and trains the dictionaries for that.
//!
//! Most of what a Kubernetes object repeats is in other objects, so the gain comes from the dictionary. The
//! compressor samples what it is given. Whenever the samples reach [`Options::sample_bytes`], it trains a
//! dictionary on most of them. The new dictionary is stored if it compresses the remaining samples clearly
//! better than the previous dictionary does. After each training, samples are taken more rarely.
//!
//! Samples and dictionaries contain user data. So a compressor belongs to one file, and a defragmentation's
//! copy begins with a new one, which sees live rows only.

use crate::Options;
use crate::dictionaries::{self, MAX_DICTIONARIES, NO_DICTIONARY, Uses, damaged};
use crate::error::{Error, failed};
use crate::tables::RowKey;
use redb::{ReadableTable as _, ReadableTableMetadata as _, WriteTransaction};
use zstd::zstd_safe::{CCtx, CDict, compress_bound};

const LEVEL: i32 = 1;

/// The bytes of samples for each byte of a dictionary.
const SAMPLES_PER_BYTE: usize = 32;

/// The least number of samples for a dictionary. Long values are truncated, so that this many fit.
const MIN_SAMPLES: usize = 64;

/// The bytes that redb adds to a stored value. A dictionary is this much smaller, so that it fills whole
/// pages.
const PAGE_OVERHEAD: usize = 16;

/// The upper limit of `Compressor::stride`: sampling never becomes rarer than one value in this many, on
/// average.
const MAX_STRIDE: u32 = 256;

/// The compression of one file.
pub(crate) struct Compressor {
    context: CCtx<'static>,
    /// The last compressed value.
    frame: Vec<u8>,
    /// The newest dictionary, once it has been read or trained. No committed row can refer to it without it
    /// being in the store: if the commit that adds the dictionary fails, all later commits fail too.
    newest: Option<Dictionary>,
    samples: Vec<Vec<u8>>,
    sampled_bytes: usize,
    /// The bytes of samples at which a dictionary is trained.
    wanted_bytes: usize,
    /// One of this many values is sampled.
    stride: u32,
}

struct Dictionary {
    number: u64,
    /// `None` for [`NO_DICTIONARY`].
    prepared: Option<CDict<'static>>,
}

impl Compressor {
    /// `None` without [`Options::compresses`].
    pub(crate) fn new(options: &Options) -> Option<Compressor> {
        options.compresses.then(|| Compressor {
            context: CCtx::create(),
            frame: Vec::new(),
            newest: None,
            samples: Vec::new(),
            sampled_bytes: 0,
            wanted_bytes: options.sample_bytes,
            stride: 1,
        })
    }

    /// Compresses `value`, and returns the number of the dictionary used and the zstd frame. Returns `None`
    /// if compression saves too little. `uses` counts the rows of each dictionary.
    pub(crate) fn compress(
        &mut self,
        transaction: &WriteTransaction,
        uses: &mut Uses,
        key: &RowKey,
        value: &[u8],
    ) -> Result<Option<(u64, &[u8])>, Error> {
        if looks_random(value) {
            return Ok(None);
        }
        let mut newest = self.newest.take().map_or_else(|| read_newest(transaction), Ok)?;
        // Samples are chosen by a hash, not by a count, since writes of different kinds often alternate.
        if crc32c::crc32c(key).is_multiple_of(self.stride) {
            let sample = &value[..value.len().min(self.wanted_bytes / MIN_SAMPLES)];
            self.sampled_bytes += sample.len();
            self.samples.push(sample.to_vec());
        }
        if self.sampled_bytes >= self.wanted_bytes
            && let Some(better) = self.train(transaction, &newest)?
        {
            // Gives the new dictionary an entry in the counts of rows per dictionary, with no rows yet.
            uses.change(better.number, 0);
            newest = better;
        }
        let length = self.fill_frame(&newest, value);
        let number = self.newest.insert(newest).number;
        Ok(is_clearly_less(length, value.len()).then_some((number, &self.frame[..])))
    }

    /// Compresses `value` into `self.frame`. Returns the length of the frame, or that of the value if zstd
    /// fails.
    fn fill_frame(&mut self, dictionary: &Dictionary, value: &[u8]) -> usize {
        self.frame.clear();
        self.frame.reserve(compress_bound(value.len()));
        let length = match &dictionary.prepared {
            Some(prepared) => self.context.compress_using_cdict(&mut self.frame, value, prepared),
            None => self.context.compress(&mut self.frame, value, LEVEL),
        };
        length.unwrap_or(value.len())
    }

    /// Uses up the samples. Stores and returns a dictionary if it is better than `newest`.
    fn train(
        &mut self,
        transaction: &WriteTransaction,
        newest: &Dictionary,
    ) -> Result<Option<Dictionary>, Error> {
        let samples = std::mem::take(&mut self.samples);
        self.sampled_bytes = 0;
        self.stride = (4 * self.stride).min(MAX_STRIDE);
        let mut table = dictionaries::open(transaction)?;
        if table.len().map_err(failed)? >= MAX_DICTIONARIES {
            return Ok(None);
        }
        // Seven eighths of the samples train the dictionary, and the others test it.
        let (training, trial) = samples.split_at(samples.len() / 8 * 7);
        let size = (self.wanted_bytes / SAMPLES_PER_BYTE).saturating_sub(PAGE_OVERHEAD);
        // Training fails if the samples are unsuitable for a dictionary. The previous dictionary then stays
        // in use.
        let Ok(bytes) = zstd::dict::from_samples(training, size) else { return Ok(None) };
        let Some(prepared) = CDict::try_create(&bytes, LEVEL) else { return Ok(None) };
        let candidate = Dictionary { number: newest.number + 1, prepared: Some(prepared) };
        let [new, old]: [usize; 2] = [&candidate, newest]
            .map(|dictionary| trial.iter().map(|sample| self.fill_frame(dictionary, sample)).sum());
        if !is_clearly_less(new, old) {
            return Ok(None);
        }
        table.insert(candidate.number, bytes.as_slice()).map_err(failed)?;
        Ok(Some(candidate))
    }
}

fn read_newest(transaction: &WriteTransaction) -> Result<Dictionary, Error> {
    let table = dictionaries::open(transaction)?;
    let Some((number, bytes)) = table.last().map_err(failed)? else {
        return Ok(Dictionary { number: NO_DICTIONARY, prepared: None });
    };
    let number = number.value();
    let prepared = CDict::try_create(bytes.value(), LEVEL).ok_or_else(|| damaged(number))?;
    Ok(Dictionary { number, prepared: Some(prepared) })
}

/// True if `new` is smaller than `old` by more than an eighth.
fn is_clearly_less(new: usize, old: usize) -> bool {
    new < old - old / 8
}

/// Whether a value seems to be encrypted or compressed already, at a cost that does not depend on its length.
/// 256 random bytes have 162 ± 5 distinct values, while text has fewer than 100.
fn looks_random(value: &[u8]) -> bool {
    let mut is_seen = [false; 256];
    for byte in value.iter().step_by((value.len() / 256).max(1)).take(256) {
        is_seen[usize::from(*byte)] = true;
    }
    is_seen.iter().filter(|is_seen| **is_seen).count() >= 135
}
