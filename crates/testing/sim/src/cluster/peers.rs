//! The streams between members: what a sender presents, and whether the receiver admits it.

use controllers::identity::{self, DirectoryIds};
use peer::{Greeting, Refusal};
use raft::{Body, Message};

use super::event::{Event, MemberEvent, ProcessId};
use super::member::Member;
use super::network::peer_url;
use super::plan::MILLISECOND;
use super::sim_thread::Thread;

/// What a process presents in the headers of its requests.
#[derive(Clone)]
pub(crate) struct Headers {
    id: u64,
    cluster_id: u64,
    origin: Option<String>,
    directories: DirectoryIds,
    pub(crate) etcd: Option<peer::EtcdVersion>,
}

impl Member {
    pub(crate) fn headers(&self) -> Headers {
        let identity = self.controllers.identity.lock();
        Headers {
            id: self.id,
            cluster_id: self.engine.cluster_id(),
            origin: identity.origin_name().map(str::to_owned),
            directories: if self.etcd.is_some() {
                DirectoryIds::default()
            } else {
                identity.directories().clone()
            },
            etcd: self.etcd,
        }
    }
}

impl Thread<'_> {
    /// Judges a process that wants to reach the member `to`. As on a real stream, one that was admitted stays
    /// so until it is removed.
    pub(crate) fn admit_stream(&self, sender: ProcessId, to: u64) -> Result<(), Refusal> {
        let member = &self.member;
        let (from, now) = self.env(|env| (env.headers[&sender].id, env.now()));
        let is_open = member.streams.borrow().contains(&sender);
        if !is_open || to != member.id || member.shared().cluster.get().removed.contains(&from) {
            let Headers { cluster_id, origin, directories, .. } =
                self.env(|env| env.headers[&sender].clone());
            if cluster_id != member.engine.cluster_id() {
                return Err(Refusal::OtherOrigin);
            }
            let directories = controllers::identity::present(&directories, to);
            // Raft must also survive a clone that the streams do not notice.
            let greeting =
                Greeting { from, to: Some(to), origin: origin.as_deref(), directories, is_clone: false };
            let admitted = identity::admit(self, greeting, vec![peer_url(sender.0)]);
            if admitted == Err(Refusal::Removed) {
                // It learns so from the response, and stops for good.
                self.env(|env| {
                    env.queue.after(MILLISECOND, Event::Member(sender, MemberEvent::Removed(from)))
                });
            }
            admitted?;
            member.streams.borrow_mut().insert(sender);
        }
        member.controllers.note_received(from, now);
        Ok(())
    }

    /// Whether the peer protocol passes this message on to Raft. A removed leader may still name its
    /// successor.
    pub(crate) fn admit_message(&self, sender: ProcessId, message: &Message) -> bool {
        match self.admit_stream(sender, message.to.0) {
            Err(Refusal::Removed) => message.body == Body::TransferLeader && message.to.0 == self.member.id,
            admitted => admitted.is_ok(),
        }
    }
}
