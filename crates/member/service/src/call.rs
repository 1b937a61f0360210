//! One RPC of a client, and the observer that records it for the access log, traces and `cairn top`.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admission::Connection;
use api::Method;
use auth::Identity;
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use crate::flow::RequestMemory;
use crate::operations::KeyOperation;
use crate::{CallTimes, CallerLink, RequestEvent};

/// What a transport knows about an RPC besides its messages.
#[derive(Clone)]
pub struct Call {
    /// The RPC.
    pub method: Method,
    /// The client's credentials. They are checked at each use, since a token may expire during a call.
    pub credentials: Credentials,
    /// When the client stops waiting, on the host's clock. The transport cancels the call then by dropping
    /// its future, unless [`CallDetails::must_finish`] is set.
    pub deadline: Option<Duration>,
    /// Set if the call's work may continue after the client has canceled. The work learns of the cancellation
    /// through this link.
    pub link: Option<CallerLink>,
    /// None for calls that are not recorded.
    pub observer: Option<Arc<dyn CallObserver>>,
    /// The memory that the transport has reserved for a long request. A write keeps it until it is applied.
    pub memory: Option<RequestMemory>,
    /// Whether a response that is sent in pieces is produced twice. The JSON gateway uses the first pass, the
    /// preview, to measure the length of its text.
    pub wants_previews: bool,
    /// Whether the call has the metadata [`api::tenants::KEPT_HISTORY_HEADER`], which requests access to the
    /// history below the caller's floor.
    pub wants_kept_history: bool,
    /// Whether the call has the metadata [`api::confirmation::HEADER`], which requests a quorum's
    /// confirmation that this member is up to date.
    pub wants_confirmation: bool,
    /// Whether the call has the metadata [`api::DIFFERING_DATA_HEADER`], which requests a snapshot even if
    /// this member's data has diverged.
    pub accepts_differing_data: bool,
    /// Set for the requests inside a lock or an election, and holds the client's identity from the start of
    /// the outer call. These requests do not check the credentials again, because the client may wait longer
    /// than its token lives.
    pub(crate) identity: Option<Identity>,
}

/// The credentials of a call.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The token in the call's metadata.
    pub token: Option<String>,
    /// The common name in the client's certificate, if such certificates are required.
    pub common_name: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = if self.token.is_some() { "a token" } else { "no token" };
        write!(f, "Credentials {{ {token}, common_name: {:?} }}", self.common_name)
    }
}

/// Records a call. Nothing that it does changes the call's result.
pub trait CallObserver: Send + Sync {
    /// The details that are known so far.
    fn details(&self) -> MutexGuard<'_, CallDetails>;

    /// The time on the host's clock.
    fn now(&self) -> Duration;

    /// Whether there is an access log, so that expensive details are needed.
    fn is_logged(&self) -> bool;

    /// The client's connection and user name, by which the budget shares memory and turns between clients.
    fn client(&self) -> (Connection, String);

    /// The client's address. None on a Unix socket.
    fn address(&self) -> Option<SocketAddr>;

    /// Reports a revision that a lock or an election has created on behalf of the client.
    fn wrote(&self, revision: i64);

    /// Reports a finished step of the call. `is_nested` is true for the requests inside a lock or an
    /// election.
    fn observe(&self, event: &RequestEvent<'_>, is_nested: bool);
}

/// What a call has done.
#[derive(Default)]
pub struct CallDetails {
    /// The authenticated user.
    pub user: String,
    /// The operations on keys, in order.
    pub operations: SmallVec<[KeyOperation; 1]>,
    /// The keys that the request mentions. The access log shows them if there are no `operations`.
    pub named: Box<[KeyOperation]>,
    /// The bytes of keys and values that were sent or returned.
    pub bytes: usize,
    /// The lease that was granted or revoked.
    pub lease: i64,
    /// The revision of the response.
    pub revision: i64,
    /// The request as text, if it has no operations.
    pub request: String,
    /// Whether a method that can write has only read.
    pub only_read: bool,
    /// Whether the call has begun work that cancellation would not stop. The transport must then run the call
    /// to completion.
    pub must_finish: bool,
    /// Whether the call is a range with a limit.
    pub is_paged: bool,
    /// How long the call has waited, and for what.
    pub times: CallTimes,
    /// How far the response has been sent.
    pub sending: Sending,
}

/// The state of a response that is read while it is sent. The call lasts until the client has received the
/// last piece.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sending {
    /// The response is passed to the transport in one piece.
    #[default]
    AtOnce,
    /// Pieces are left. A call that ends in this state was canceled.
    Begun,
    /// No piece is left.
    Complete,
    /// A piece could not be read.
    Failed,
}

impl Call {
    /// A call without a deadline or an observer.
    pub fn new(method: Method, credentials: Credentials) -> Call {
        Call {
            method,
            credentials,
            deadline: None,
            link: None,
            observer: None,
            memory: None,
            wants_previews: false,
            wants_kept_history: false,
            wants_confirmation: false,
            accepts_differing_data: false,
            identity: None,
        }
    }

    /// The observer, or `None` for a request inside a lock or an election. Waiting for a lock makes many
    /// reads, so only the writes of such calls are recorded, by `locks`.
    pub(crate) fn direct_observer(&self) -> Option<&dyn CallObserver> {
        // Only the requests inside a lock or an election have an `identity`.
        self.observer.as_deref().filter(|_| self.identity.is_none())
    }

    /// The client's address, for the server log. For a Unix socket it is `@`, as in Go.
    pub fn remote(&self) -> String {
        let address = self.observer.as_ref().and_then(|observer| observer.address());
        address.map_or("@".to_owned(), |address| address.to_string())
    }

    /// Records details, if the call is observed.
    pub fn record(&self, change: impl FnOnce(&mut CallDetails)) {
        if let Some(observer) = self.direct_observer() {
            change(&mut observer.details());
        }
    }

    /// Records the call's only operation on keys.
    pub(crate) fn record_operation(&self, operation: impl FnOnce() -> KeyOperation) {
        self.record(|details| details.operations = [operation()].into());
    }

    pub(crate) fn observe(&self, event: &RequestEvent<'_>) {
        if let Some(observer) = &self.observer {
            observer.observe(event, self.identity.is_some());
        }
    }
}
