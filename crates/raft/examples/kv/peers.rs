//! Sends messages to other members: `POST /raft`, one request for each message. They may be lost, duplicated
//! and reordered; raft sends again what matters.

use super::node::Input;
use http_body_util::Full;
use hyper::Request;
use hyper::body::Bytes;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use raft::{Body, Message, NodeId};
use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc as queue;
use tokio::time::timeout;

/// The sender's address, for a member that joins and does not know the others yet.
pub const SENDER: &str = "x-sender-address";

/// How long a member may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Messages that may wait for one member; others are lost.
const WAITING: usize = 1000;

pub struct Peers {
    own_address: String,
    inputs: mpsc::Sender<Input>,
    runtime: Handle,
    links: BTreeMap<NodeId, Link>,
}

struct Link {
    address: String,
    messages: queue::Sender<Message>,
}

impl Peers {
    pub fn new(own_address: String, inputs: mpsc::Sender<Input>, runtime: Handle) -> Peers {
        Peers { own_address, inputs, runtime, links: BTreeMap::new() }
    }

    /// Sets a member's address.
    pub fn add(&mut self, id: NodeId, address: &str) {
        if self.links.get(&id).is_some_and(|link| link.address == address) {
            return;
        }
        let (messages, waiting) = queue::channel(WAITING);
        let sender = Sender {
            url: format!("http://{address}/raft"),
            own_address: self.own_address.clone(),
            inputs: self.inputs.clone(),
            client: Client::builder(TokioExecutor::new()).build_http(),
        };
        self.runtime.spawn(sender.run(waiting));
        self.links.insert(id, Link { address: address.to_owned(), messages });
    }

    pub fn remove(&mut self, id: NodeId) {
        self.links.remove(&id);
    }

    pub fn send(&self, messages: Vec<Message>) {
        for message in messages {
            if let Some(link) = self.links.get(&message.to) {
                // If it is full, the member is slow or gone.
                let _ = link.messages.try_send(message);
            }
        }
    }
}

struct Sender {
    url: String,
    own_address: String,
    inputs: mpsc::Sender<Input>,
    client: Client<HttpConnector, Full<Bytes>>,
}

impl Sender {
    async fn run(self, mut waiting: queue::Receiver<Message>) {
        while let Some(message) = waiting.recv().await {
            let to = message.to;
            let is_snapshot = matches!(message.body, Body::Snapshot(_));
            let arrived = self.post(&message).await;
            // This fails only while the member stops.
            let _ = match is_snapshot {
                true => self.inputs.send(Input::SnapshotSent(to, arrived)),
                false if !arrived => self.inputs.send(Input::Unreachable(to)),
                false => Ok(()),
            };
        }
    }

    async fn post(&self, message: &Message) -> bool {
        let request = Request::post(&self.url).header(SENDER, &self.own_address);
        let Ok(request) = request.body(Full::from(message.encode())) else { return false };
        let answer = timeout(TIMEOUT, self.client.request(request)).await;
        answer.is_ok_and(|answer| answer.is_ok_and(|answer| answer.status().is_success()))
    }
}
