//! A protobuf codec for tonic with small initial buffers.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// The size of a call's buffers, one for each direction. tonic allocates them when the call begins, and an
/// open stream keeps them. With tonic's default of 8 KiB they would be most of the memory of an open call.
/// They start at 512 bytes, and grow to fit a message. The second number is tonic's yield threshold: the
/// encoded bytes that a stream collects before it sends them.
pub fn buffers() -> BufferSettings {
    BufferSettings::new(512, 32 * 1024)
}

/// Encodes messages of type `T` and decodes messages of type `U`, with prost.
pub struct MessageCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for MessageCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for MessageCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(buffers())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(buffers())
    }
}
