//! The trait through which the simulator replaces the disk and the network, in order to run a whole start:
//! [`crate::prepare`], and then [`crate::open`].

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use datadir::FileSystem;
use http::{Request, Response};
use peer::client::ClientError;

/// The disk and the network of a simulated machine.
pub trait Simulation: Debug + Send + Sync {
    /// The file system of the data directory.
    fn file_system(&self) -> Arc<dyn FileSystem>;

    /// The response of the process at a peer URL.
    ///
    /// # Errors
    /// No process responds.
    fn send(&self, url: &str, request: Request<Bytes>) -> Result<Response<Bytes>, ClientError>;
}
