//! When a snapshot arrives, asks the member that the request names as its sender whether it really sends one.
//! Without a cluster secret, any client can post a snapshot in a member's name, and a snapshot replaces the
//! whole state.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::connection::{Content, Requests, drive_with};
use crate::hub::Hub;
use crate::identity::{self, FROM, id_text, parse_id};
use crate::link::Link;
use crate::paths;

/// The databases that this member is sending: their receivers and indexes.
#[derive(Default)]
pub(crate) struct Sending(Mutex<BTreeSet<(u64, u64)>>);

/// A guard that keeps one database, as (receiver, index), in [`Sending`] until the guard is dropped.
pub(super) struct Transfer<'a>(&'a Sending, (u64, u64));

impl Sending {
    pub(super) fn begin(&self, to: u64, index: u64) -> Transfer<'_> {
        self.0.lock().insert((to, index));
        Transfer(self, (to, index))
    }

    /// Responds to a query whether a snapshot is being sent. `asked` is the end of the query's path:
    /// `<receiver's ID>/<index>`.
    pub(crate) fn respond(&self, asked: &str) -> StatusCode {
        let asked = asked.split_once('/').and_then(|(to, index)| Some((parse_id(to)?, parse_id(index)?)));
        match asked {
            Some(asked) if self.0.lock().contains(&asked) => StatusCode::NO_CONTENT,
            _ => StatusCode::CONFLICT,
        }
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// True if the peer denies that it is sending the snapshot at `index` to this member. A peer that cannot be
/// reached, or that does not support the query, such as etcd, denies nothing.
pub(super) async fn is_denied(hub: &Hub, link: &Link, index: u64) -> bool {
    let limit = hub.settings.dial_timeout + hub.settings.read_timeout;
    let response = timeout(limit, query_sender(hub, link, index)).await;
    response.is_ok_and(|response| response.is_some_and(|is_sending| !is_sending))
}

/// Whether the peer is sending the snapshot at `index`, or None without a clear response.
async fn query_sender(hub: &Hub, link: &Link, index: u64) -> Option<bool> {
    let address = link.address()?;
    let settings = &hub.settings;
    let connected = Requests::connect(&address, settings.credentials(), settings.limits()).await;
    let (mut requests, driver) = connected.ok()?;
    let path = format!("{}{}/{}", paths::SENDING, id_text(settings.id), id_text(index));
    let headers = identity::introduction(settings);
    let query = requests.send(Method::GET, &path, headers, Content::Whole(Bytes::new()));
    let response = drive_with(driver, query).await.ok()?;
    // Another member may have this address by now.
    let is_from_sender = identity::text(response.headers(), &FROM) == id_text(link.id);
    match response.status() {
        StatusCode::NO_CONTENT if is_from_sender => Some(true),
        StatusCode::CONFLICT if is_from_sender => Some(false),
        _ => None,
    }
}
