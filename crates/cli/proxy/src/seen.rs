//! Tracks the newest revision in any response of this proxy. The cache and the watches use it, so that no
//! client sees the revision go back.

use std::sync::atomic::{AtomicI64, Ordering};

use api::etcdserverpb::ResponseHeader;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;

/// The newest revision in any forwarded response, and that response's header.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    revision: AtomicI64,
    header: Mutex<ResponseHeader>,
}

/// Decodes only the header, which is the first field of every response.
#[derive(Clone, PartialEq, prost::Message)]
struct HeaderOnly {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

/// The header of an encoded response.
pub(crate) fn header_of(response: &Bytes) -> ResponseHeader {
    HeaderOnly::decode(response.clone()).ok().and_then(|response| response.header).unwrap_or_default()
}

impl Seen {
    /// Records the header of a response. Call it before the response is forwarded.
    pub(crate) fn note(&self, header: &ResponseHeader) {
        if header.revision > 0
            && self.revision.fetch_max(header.revision, Ordering::AcqRel) <= header.revision
        {
            *self.header.lock() = *header;
        }
    }

    /// Lowers the newest revision after the cluster was restored from a backup. `header` is from a
    /// linearizable response, and `before` is the newest revision that was known when its request was sent.
    /// Only a restore can make the revision in `header` lower than `before`.
    pub(crate) fn correct(&self, header: &ResponseHeader, before: i64) {
        if header.revision < before {
            tracing::warn!(before, now = header.revision, "the cluster's revision has decreased");
            self.revision.store(header.revision, Ordering::Release);
            *self.header.lock() = *header;
        }
    }

    /// The newest revision of all responses so far.
    pub(crate) fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// A header for the proxy's own responses.
    pub(crate) fn header(&self) -> ResponseHeader {
        ResponseHeader { revision: self.revision(), ..*self.header.lock() }
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::PutResponse;

    use super::*;

    #[test]
    fn the_newest_revision_is_kept() {
        let seen = Seen::default();
        for (revision, newest) in [(5, 5), (3, 5), (0, 5), (9, 9)] {
            let header = Some(ResponseHeader { revision, member_id: 7, ..ResponseHeader::default() });
            let response = PutResponse { header, prev_kv: None }.encode_to_vec().into();
            seen.note(&header_of(&response));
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
