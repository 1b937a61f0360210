//! The client, and its settings from flags and environment.

pub(crate) mod settings;

pub(crate) use ::client::{Responses, Client, Error, Settings, lease, watch, web};
