//! Caches answers to serializable ranges.
//!
//! A serializable answer may be old, but a client must not see the revision go back. So a cached answer is used only while
//! this proxy has passed on no newer one, to any read, write, compaction or watch. Writes through other endpoints are
//! visible after [`MAX_AGE`] at most.
//!
//! Answers to clients with credentials are not cached: the cluster checks their permissions each time. Neither is kept history,
//! which other clients must see as compacted.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

/// How long an answer may be used.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The most answers (etcd's figure), and the most bytes.
const MAX_ANSWERS: usize = 2048;
const MAX_BYTES: usize = 64 << 20;

/// The answers, by their encoded requests.
#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    answers: HashMap<Bytes, CachedResponse>,
    /// The requests by the age of their answers, the oldest first.
    order: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    /// How often the cache was cleared.
    generation: u64,
}

#[derive(Debug)]
struct CachedResponse {
    encoded: Bytes,
    /// The revision in its header.
    revision: i64,
    came: Instant,
}

impl Cache {
    /// The answer to a request, if it is not older than `revision`.
    pub(crate) fn get(&self, question: &Bytes, revision: i64) -> Option<Bytes> {
        self.get_at(question, revision, Instant::now())
    }

    fn get_at(&self, question: &Bytes, revision: i64, now: Instant) -> Option<Bytes> {
        let kept = self.0.lock();
        let answer = kept.answers.get(question)?;
        let holds = answer.revision >= revision && now < answer.came + MAX_AGE;
        holds.then(|| answer.encoded.clone())
    }

    /// To be read before a request is passed on, for [`Cache::put`].
    pub(crate) fn generation(&self) -> u64 {
        self.0.lock().generation
    }

    /// Caches an answer, unless the cache was cleared since `generation`. Returns the number of answers.
    pub(crate) fn put(&self, question: &Bytes, encoded: &Bytes, revision: i64, generation: u64) -> usize {
        self.put_at(question, encoded, revision, generation, Instant::now())
    }

    fn put_at(
        &self,
        question: &Bytes,
        encoded: &Bytes,
        revision: i64,
        generation: u64,
        now: Instant,
    ) -> usize {
        let mut kept = self.0.lock();
        let size = question.len() + encoded.len();
        if size <= MAX_BYTES / 16 && generation == kept.generation {
            // Copied, since slices would keep the whole buffer of the connection.
            let (question, encoded) = (Bytes::copy_from_slice(question), Bytes::copy_from_slice(encoded));
            kept.forget(&question);
            kept.bytes += size;
            kept.order.push_back((now, question.clone()));
            kept.answers.insert(question, CachedResponse { encoded, revision, came: now });
        }
        while let Some((came, question)) = kept.order.front().cloned()
            && (kept.order.len() > MAX_ANSWERS || kept.bytes > MAX_BYTES || came + MAX_AGE <= now)
        {
            kept.order.pop_front();
            // There may be a newer answer.
            if kept.answers.get(&question).is_some_and(|answer| answer.came == came) {
                kept.forget(&question);
            }
        }
        kept.answers.len()
    }

    /// Removes all answers, after a compaction or a change of permissions.
    pub(crate) fn clear(&self) {
        let mut kept = self.0.lock();
        *kept = Kept { generation: kept.generation + 1, ..Kept::default() };
    }
}

impl Kept {
    fn forget(&mut self, question: &Bytes) {
        if let Some(answer) = self.answers.remove(question) {
            self.bytes -= question.len() + answer.encoded.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUESTION: Bytes = Bytes::from_static(b"question");
    const ANSWER: Bytes = Bytes::from_static(b"answer");

    #[test]
    fn an_answer_is_cached_until_a_newer_revision_was_returned() {
        let cache = Cache::default();
        let now = Instant::now();
        assert_eq!(cache.put_at(&QUESTION, &ANSWER, 7, 0, now), 1);
        assert_eq!(cache.get_at(&QUESTION, 7, now), Some(ANSWER));
        assert_eq!(cache.get_at(&QUESTION, 8, now), None);
        assert_eq!(cache.get_at(&ANSWER, 7, now), None);
        assert_eq!(cache.get_at(&QUESTION, 7, now + MAX_AGE), None, "others write, too");
        cache.clear();
        assert_eq!(cache.get_at(&QUESTION, 7, now), None);
        assert_eq!(cache.put_at(&QUESTION, &ANSWER, 7, 0, now), 0, "it was on its way");
        assert_eq!(cache.put_at(&QUESTION, &ANSWER, 7, cache.generation(), now), 1);
    }

    #[test]
    fn the_number_of_entries_is_bounded() {
        let cache = Cache::default();
        let now = Instant::now();
        let question = |number: usize| Bytes::from(number.to_be_bytes().to_vec());
        for number in 0..2 * MAX_ANSWERS {
            assert!(cache.put_at(&question(number), &ANSWER, 1, 0, now) <= MAX_ANSWERS);
        }
        assert_eq!(cache.get_at(&question(0), 1, now), None);
        assert_eq!(cache.get_at(&question(2 * MAX_ANSWERS - 1), 1, now), Some(ANSWER));
        for _ in 0..2 * MAX_ANSWERS {
            cache.put_at(&QUESTION, &ANSWER, 1, 0, now);
        }
        assert!(cache.0.lock().order.len() <= MAX_ANSWERS);
        assert_eq!(cache.put_at(&QUESTION, &ANSWER, 1, 0, now + MAX_AGE), 1, "what is old goes");
        assert_eq!(cache.0.lock().order.len(), 1);
        let large = Bytes::from(vec![0; MAX_BYTES / 20]);
        for number in 0..100 {
            cache.put_at(&question(number), &large, 1, 0, now + MAX_AGE);
            assert!(cache.0.lock().bytes <= MAX_BYTES);
        }
        let huge = Bytes::from(vec![0; MAX_BYTES]);
        cache.put_at(&QUESTION, &huge, 1, 0, now + MAX_AGE);
        assert_ne!(cache.get_at(&QUESTION, 1, now + MAX_AGE), Some(huge));
    }
}
