//! Extracts the keys of a response's events from the encoded response, so that the response need not keep a
//! separate list of its keys.

use bytes::{Buf, Bytes};
use prost::encoding::decode_varint;

use crate::frame::BodyWriter;
use crate::long::LongEvents;

/// The keys of the events in a [`Frame`](crate::Frame), in order. Skipping a key is much cheaper than reading
/// it.
pub struct EventKeys<'a>(Source<'a>);

enum Source<'a> {
    /// A cursor in the encoded events, and the number of events that are left.
    Encoded(Cursor<'a>, usize),
    Long(LongEvents),
}

impl<'a> EventKeys<'a> {
    pub(crate) fn encoded(pieces: &'a [Bytes], events: usize) -> Self {
        let mut cursor = Cursor { current: &[], rest: pieces };
        // Advancing by 0 moves the cursor to the first buffer that is not empty.
        cursor.advance(0);
        EventKeys(Source::Encoded(cursor, events))
    }

    pub(crate) fn long(events: &LongEvents) -> Self {
        EventKeys(Source::Long(events.clone()))
    }
}

impl Iterator for EventKeys<'_> {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.nth(0)
    }

    fn nth(&mut self, skipped: usize) -> Option<Bytes> {
        match &mut self.0 {
            Source::Long(long) => long.left.nth(skipped).map(|at| long.events.key(at).into_owned()),
            Source::Encoded(cursor, left) => {
                *left = left.checked_sub(skipped + 1)?;
                for _ in 0..skipped {
                    let length = cursor.enter_field()?;
                    cursor.advance(length);
                }
                let length = cursor.enter_field()?;
                let mut event = *cursor;
                cursor.advance(length);
                // Only a deletion has a type field, since protobuf omits the default, which is a put.
                if event.current.first() == Some(&BodyWriter::TYPE_DELETE[0]) {
                    event.advance(BodyWriter::TYPE_DELETE.len());
                }
                // The first field of an event (after its type) is the pair, and the first field of a pair is
                // the key.
                event.enter_field()?;
                let length = event.enter_field()?;
                Some(event.copy_to_bytes(length))
            }
        }
    }
}

/// A read position in a sequence of buffers. `current` is empty only at the end of the last buffer.
#[derive(Clone, Copy)]
struct Cursor<'a> {
    current: &'a [u8],
    rest: &'a [Bytes],
}

impl Cursor<'_> {
    /// Skips the tag and the length of a field, and returns that length.
    fn enter_field(&mut self) -> Option<usize> {
        self.advance(1);
        decode_varint(self).ok().map(|length| length as usize)
    }
}

impl Buf for Cursor<'_> {
    fn remaining(&self) -> usize {
        self.current.len() + self.rest.iter().map(Bytes::len).sum::<usize>()
    }

    fn chunk(&self) -> &[u8] {
        self.current
    }

    fn advance(&mut self, mut count: usize) {
        while count >= self.current.len()
            && let Some((next, rest)) = self.rest.split_first()
        {
            count -= self.current.len();
            *self = Cursor { current: next, rest };
        }
        self.current = &self.current[count..];
    }
}
