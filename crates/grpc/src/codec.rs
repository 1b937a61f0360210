//! Answers that write their own encoding.
//!
//! Some answers are written from parts in wire form, without building a message: a record is stored as it is sent, as an
//! encoded `mvccpb.KeyValue`. Such answers are written by hand, tag by tag; prost writes everything else.

use std::marker::PhantomData;

use api::codec::buffers;
use bytes::BufMut;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// An answer that writes its own encoding.
pub(crate) trait Wire: Send + 'static {
    /// The number of bytes that [`Wire::write`] writes.
    fn length(&self) -> usize;
    /// Writes the protobuf encoding.
    fn write(&self, to: &mut impl BufMut);
}

/// Writes answers by [`Wire`], reads requests by prost.
pub(crate) struct WireCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for WireCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Wire, U: Message + Default + 'static> Codec for WireCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = WireEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        WireEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(buffers())
    }
}

pub(crate) struct WireEncoder<T>(PhantomData<T>);

impl<T: Wire> Encoder for WireEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // One exact reservation: growing by doubling would hold a large list up to twice more.
        buffer.reserve(item.length());
        item.write(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// The length of a protobuf varint.
pub(crate) fn varint_length(value: u64) -> usize {
    prost::encoding::encoded_len_varint(value)
}

/// The length of a length-delimited field with so many bytes (field numbers below 16).
pub(crate) fn delimited_length(length: usize) -> usize {
    1 + varint_length(length as u64) + length
}

/// Writes the tag and length that come before a length-delimited field (field numbers below 16).
pub(crate) fn write_delimited(field: u8, length: usize, to: &mut impl BufMut) {
    to.put_u8(field << 3 | 2);
    prost::encoding::encode_varint(length as u64, to);
}
