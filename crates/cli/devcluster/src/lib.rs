//! The throwaway cluster of `cairn dev`, and the controls with which a test injects faults.
//!
//! All members run in this process, started by `embed`, and talk over loopback TCP like any others. A
//! separate HTTP port accepts the controls. The members' own ports never accept controls, in `cairn dev` or
//! in any other server.
//!
//! Controls run one at a time. Each returns only when a client can observe its effect: after a fault, when
//! the remaining members have elected a leader and caught up, or have noticed that they lack a quorum. One
//! effect is not awaited: a member that is resumed while its leader is partitioned can still read that
//! leader's last heartbeats, and then reports a leader for up to two seconds.
//!
//! | module | contents |
//! |---|---|
//! | `control` | the controls, parsed from a path and a query |
//! | `cluster` | performs a control, and waits for its effect |
//! | `node` | one member, with its ports and the *gates* that stall or break its connections |
//! | `http` | the control port |

mod cluster;
mod control;
mod error;
mod http;
mod node;

use std::convert::Infallible;
use std::net::Ipv4Addr;

use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::cluster::Cluster;
pub use crate::error::Error;
use crate::node::Port;

/// The largest number of members.
pub const MAX_MEMBERS: usize = 9;

/// Starts a cluster, calls `ready` with its status as one line of JSON, and serves controls. Dropping the
/// future stops the members and removes their data. The members listen for clients on consecutive ports from
/// `first_port` on. If `first_port` is 0, they listen on any free ports.
///
/// # Errors
/// The cluster cannot start, `ready` fails, or a member fails.
pub async fn run(
    members: usize,
    first_port: u64,
    ready: impl FnOnce(&str) -> std::io::Result<()>,
) -> Result<Infallible, Error> {
    if !(1..=MAX_MEMBERS).contains(&members) {
        return Err(Error::Invalid(format!("--members must be between 1 and {MAX_MEMBERS}")));
    }
    // The client ports are bound first, so that no randomly assigned port can be one that the user has
    // chosen.
    let client_ports = Port::consecutive(first_port, members)?;
    let listener =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(Error::io("bind the control port"))?;
    let address = listener.local_addr().map_err(Error::io("bind the control port"))?;
    let mut cluster = Cluster::start(client_ports, format!("http://{address}")).await?;
    ready(&cluster.status().to_json()).map_err(Error::io("write to standard output"))?;
    let (sender, mut requests) = mpsc::channel(1);
    let perform = async {
        loop {
            tokio::select! {
                biased;
                // A member has ended by itself. `retire` records that it was removed from the cluster, or
                // returns an error if it has failed.
                (index, ended) = cluster.next_ended() => cluster.retire(index, ended)?,
                Some(http::Call { control, response }) = requests.recv() => {
                    // A control is completed even if its client has disconnected.
                    let _ = response.send(cluster.perform(control).await);
                }
            }
        }
    };
    tokio::select! {
        failed = perform => failed,
        never = http::serve(listener, sender) => match never {},
    }
}
