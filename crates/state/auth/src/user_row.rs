//! A user's row in `authUsers`. Unlike the generated message, it allows names of roles that are not UTF-8.
//!
//! In memory, such a name is held in an escaped form that is valid UTF-8 (`raw_text`). The row has its
//! original bytes.

use api::authpb::{User, UserAddOptions};
use api::raw_text;
use bytes::Bytes;
use prost::Message;

#[derive(Message)]
struct Row {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    password: Bytes,
    #[prost(bytes = "vec", repeated, tag = "3")]
    roles: Vec<Vec<u8>>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserAddOptions>,
}

pub(crate) fn encode(user: &User) -> Vec<u8> {
    let roles = user.roles.iter().map(|role| raw_text::unescape(role).into_owned()).collect();
    Row { name: user.name.clone(), password: user.password.clone(), roles, options: user.options }
        .encode_to_vec()
}

pub(crate) fn decode(row: &[u8]) -> Option<User> {
    let Row { name, password, roles, options } = Row::decode(row).ok()?;
    let roles = roles.iter().map(|role| raw_text::escape(role).into_owned()).collect();
    Some(User { name, password, roles, options })
}
