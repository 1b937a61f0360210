//! A hand-written `TxnRequest`, whose decoder has its own limit for nested transactions.
//!
//! prost decodes at most 100 nested messages, counted from the outermost. In the log a transaction is inside
//! another message, so a transaction that was accepted from a client might be unreadable there. This decoder
//! therefore counts nested transactions itself, and restarts prost's count at each level with
//! `DecodeContext::default()`.

use bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType, message};
use prost::{DecodeError, Message};

use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{Compare, RequestOp};
use crate::limits::TXN_DEPTH;

/// `etcdserverpb.TxnRequest`: executes one of two lists of operations, depending on comparisons.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnRequest {
    /// The comparisons, which must all be true for `success` to run. An empty list counts as true.
    pub compare: Vec<Compare>,
    /// Executed in order. Each operation sees the writes before it.
    pub success: Vec<RequestOp>,
    /// Executed instead if a comparison is false.
    pub failure: Vec<RequestOp>,
}

// The field numbers of `TxnRequest`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;

/// The field of a `RequestOp` that holds a transaction.
const REQUEST_TXN: u32 = 4;

impl Message for TxnRequest {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        message::encode_repeated(COMPARE, &self.compare, buf);
        message::encode_repeated(SUCCESS, &self.success, buf);
        message::encode_repeated(FAILURE, &self.failure, buf);
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire: WireType,
        buf: &mut impl Buf,
        _: DecodeContext,
    ) -> Result<(), DecodeError> {
        merge_field(self, field, wire, buf, TXN_DEPTH)
    }

    fn encoded_len(&self) -> usize {
        message::encoded_len_repeated(COMPARE, &self.compare)
            + message::encoded_len_repeated(SUCCESS, &self.success)
            + message::encoded_len_repeated(FAILURE, &self.failure)
    }

    fn clear(&mut self) {
        *self = TxnRequest::default();
    }
}

/// Decodes a transaction that is a field of another message, with at most `depth` levels of transactions,
/// including this one.
pub(crate) fn merge(
    txn: &mut TxnRequest,
    wire: WireType,
    buf: &mut impl Buf,
    depth: usize,
) -> Result<(), DecodeError> {
    if depth == 0 {
        return Err(too_deep());
    }
    encoding::check_wire_type(WireType::LengthDelimited, wire)?;
    encoding::merge_loop(txn, buf, DecodeContext::default(), |txn, buf, _| {
        let (field, wire) = encoding::decode_key(buf)?;
        merge_field(txn, field, wire, buf, depth)
    })
}

fn merge_field(
    txn: &mut TxnRequest,
    field: u32,
    wire: WireType,
    buf: &mut impl Buf,
    depth: usize,
) -> Result<(), DecodeError> {
    let operations = match field {
        COMPARE => {
            return message::merge_repeated(wire, &mut txn.compare, buf, DecodeContext::default());
        }
        SUCCESS => &mut txn.success,
        FAILURE => &mut txn.failure,
        _ => return encoding::skip_field(wire, field, buf, DecodeContext::default()),
    };
    encoding::check_wire_type(WireType::LengthDelimited, wire)?;
    let mut operation = RequestOp::default();
    encoding::merge_loop(&mut operation, buf, DecodeContext::default(), |operation, buf, context| {
        let (field, wire) = encoding::decode_key(buf)?;
        if field != REQUEST_TXN {
            return operation.merge_field(field, wire, buf, context);
        }
        // If the field occurs several times in one operation, protobuf requires its messages to be merged.
        let mut nested = match operation.request.take() {
            Some(Request::RequestTxn(nested)) => nested,
            _ => TxnRequest::default(),
        };
        merge(&mut nested, wire, buf, depth - 1)?;
        operation.request = Some(Request::RequestTxn(nested));
        Ok(())
    })?;
    operations.push(operation);
    Ok(())
}

fn too_deep() -> DecodeError {
    // prost offers no other way to create an error.
    #[allow(deprecated)]
    DecodeError::new("transactions are nested too deeply")
}
