//! The newest revision in any answer of this proxy.

use std::sync::atomic::{AtomicI64, Ordering};

use api::etcdserverpb::ResponseHeader;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;

/// The newest revision in an answer that was passed on, and its header.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    revision: AtomicI64,
    header: Mutex<ResponseHeader>,
}

/// The first field of every answer.
#[derive(Clone, PartialEq, prost::Message)]
struct Headed {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

/// The header of an encoded answer.
pub(crate) fn header_of(answer: &Bytes) -> ResponseHeader {
    Headed::decode(answer.clone()).ok().and_then(|answer| answer.header).unwrap_or_default()
}

impl Seen {
    /// Records the header of an answer before that is passed on.
    pub(crate) fn note(&self, header: &ResponseHeader) {
        if header.revision > 0
            && self.revision.fetch_max(header.revision, Ordering::AcqRel) <= header.revision
        {
            *self.header.lock() = *header;
        }
    }

    /// Records the header of a linearizable answer. `before` is the newest revision before the request. If the answer is older,
    /// the cluster was restored from a backup.
    pub(crate) fn correct(&self, header: &ResponseHeader, before: i64) {
        if header.revision < before {
            tracing::warn!(before, now = header.revision, "the cluster's revision has decreased");
            self.revision.store(header.revision, Ordering::Release);
            *self.header.lock() = *header;
        }
    }

    /// The newest revision of all answers so far.
    pub(crate) fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// A header for the proxy's own answers.
    pub(crate) fn header(&self) -> ResponseHeader {
        ResponseHeader { revision: self.revision(), ..*self.header.lock() }
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::PutResponse;

    use super::*;

    #[test]
    fn the_newest_counts() {
        let seen = Seen::default();
        for (revision, newest) in [(5, 5), (3, 5), (0, 5), (9, 9)] {
            let header = Some(ResponseHeader { revision, member_id: 7, ..ResponseHeader::default() });
            let answer = PutResponse { header, prev_kv: None }.encode_to_vec().into();
            seen.note(&header_of(&answer));
            assert_eq!((seen.revision(), seen.header().revision), (newest, newest));
        }
        let at = |revision| ResponseHeader { revision, ..ResponseHeader::default() };
        seen.correct(&at(8), 8);
        assert_eq!(seen.revision(), 9, "another answer was faster");
        seen.correct(&at(2), 9);
        assert_eq!(seen.revision(), 2);
        assert_eq!(header_of(&Bytes::from_static(b"\xff")), ResponseHeader::default());
    }
}
