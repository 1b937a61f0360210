//! The client, and its settings from flags and environment.

pub(crate) mod settings;

pub(crate) use ::client::{Client, Error, Responses, Settings, lease, watch, web};
