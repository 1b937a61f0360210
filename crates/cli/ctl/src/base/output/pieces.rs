//! Encodes a response with a list of keys piece by piece, so that its values are not copied all at once.

use api::etcdserverpb::{DeleteRangeResponse, RangeResponse};
use api::mvccpb::KeyValue;
use prost::Message as _;

/// A response that is split around its list of keys. The parts are: the encoded fields before the list, the
/// list's protobuf field number, the list, and the encoded fields after the list.
pub(super) struct Pieces<'a>(Vec<u8>, u32, &'a [KeyValue], Vec<u8>);

impl<'a> Pieces<'a> {
    pub(super) fn of_range(RangeResponse { header, kvs, more, count }: &'a RangeResponse) -> Self {
        let before = RangeResponse { header: *header, ..RangeResponse::default() };
        let after = RangeResponse { more: *more, count: *count, ..RangeResponse::default() };
        Pieces(before.encode_to_vec(), 2, kvs, after.encode_to_vec())
    }

    pub(super) fn of_deletion(
        DeleteRangeResponse { header, deleted, prev_kvs }: &'a DeleteRangeResponse,
    ) -> Self {
        let before = DeleteRangeResponse { header: *header, deleted: *deleted, prev_kvs: Vec::new() };
        Pieces(before.encode_to_vec(), 3, prev_kvs, Vec::new())
    }

    /// Visits the pieces of the encoding in their order. Each consists of whole fields.
    pub(super) fn for_each(self, mut visit: impl FnMut(&[u8])) {
        let Pieces(mut piece, field, pairs, after) = self;
        visit(&piece);
        for pair in pairs {
            piece.clear();
            prost::encoding::message::encode(field, pair, &mut piece);
            visit(&piece);
        }
        visit(&after);
    }
}
