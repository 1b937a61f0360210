//! gRPC's standard health service, for probes of containers and load balancers.
//!
//! As in etcd, there is only the empty service name, which stands for the whole server. Its status is
//! normally `SERVING`. It is `NOT_SERVING` while the member refuses requests for keys. With the feature gate
//! `StopGRPCServiceOnDefrag`, it is also `NOT_SERVING` during a defragmentation, although Cairn serves
//! requests then. The status does not depend on a leader; `/health` checks that.

use std::collections::{BTreeMap, HashMap};
use std::pin::Pin;

use api::error::Error as Etcd;
use server::{GateCause, Member};
use tokio::sync::watch;
use tokio_stream::Stream;
use tonic::Status;

use crate::status;

/// The messages of `grpc.health.v1`.
pub(crate) mod message {
    /// A request for the status of one service. The empty name stands for the whole server.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct CheckRequest {
        #[prost(string, tag = "1")]
        pub(crate) service: String,
    }

    /// The state of a service.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct CheckResponse {
        #[prost(enumeration = "Serving", tag = "1")]
        pub(crate) status: i32,
    }

    /// A request for the status of all services.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct ListRequest {}

    /// The state of each service, by name.
    #[derive(Clone, PartialEq, prost::Message)]
    pub(crate) struct ListResponse {
        #[prost(map = "string, message", tag = "1")]
        pub(crate) statuses: std::collections::HashMap<String, CheckResponse>,
    }

    /// `ServingStatus`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
    #[repr(i32)]
    pub(crate) enum Serving {
        Unknown = 0,
        Yes = 1,
        No = 2,
        /// The response of `Watch` for an unknown service name.
        UnknownService = 3,
    }
}

use message::{CheckRequest, CheckResponse, ListRequest, ListResponse, Serving};

/// The state of the server.
#[derive(Clone)]
pub(crate) struct Health {
    /// The number of running defragmentations, or None if they do not affect the status.
    defragmentations: Option<watch::Receiver<usize>>,
    /// The reasons why the member's gate refuses requests for keys. Empty while the gate is open.
    refusals: watch::Receiver<BTreeMap<GateCause, String>>,
}

impl Health {
    pub(crate) fn of(member: &Member) -> Self {
        let changes_state = member.config().not_serving_on_defrag;
        Self {
            defragmentations: changes_state.then(|| member.defragmentations.subscribe()),
            refusals: member.gate().subscribe(),
        }
    }

    /// The current status of the server.
    fn now(&self) -> Serving {
        match &self.defragmentations {
            Some(running) if *running.borrow() > 0 => Serving::No,
            _ if !self.refusals.borrow().is_empty() => Serving::No,
            _ => Serving::Yes,
        }
    }

    /// Waits until the state may have changed.
    async fn changed(&mut self) {
        let defragmented = async { self.defragmentations.as_mut()?.changed().await.ok() };
        tokio::select! {
            Some(()) = defragmented => {}
            Ok(()) = self.refusals.changed() => {}
            else => std::future::pending().await,
        }
    }

    pub(crate) fn list(&self, _: ListRequest) -> ListResponse {
        ListResponse {
            statuses: HashMap::from([(String::new(), CheckResponse { status: self.now().into() })]),
        }
    }

    pub(crate) fn check(&self, request: &CheckRequest) -> Result<CheckResponse, Status> {
        if !request.service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        Ok(CheckResponse { status: self.now().into() })
    }

    /// A stream of the current status and of each change, until the future `end` completes.
    pub(crate) fn watch(
        self,
        request: &CheckRequest,
        end: impl Future<Output = ()> + Send + 'static,
    ) -> StatusStream {
        struct State {
            health: Health,
            /// Whether the requested service name is the empty one, which is the only one that exists.
            is_known: bool,
            /// The status that was sent last.
            last: Option<Serving>,
            /// None once the future has completed.
            end: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
        }
        let is_known = request.service.is_empty();
        let state = State { health: self, is_known, last: None, end: Some(Box::pin(end)) };
        Box::pin(futures_util::stream::unfold(state, |mut state| async move {
            loop {
                let now = if state.is_known { state.health.now() } else { Serving::UnknownService };
                if state.last.replace(now) != Some(now) {
                    return Some((Ok(CheckResponse { status: now.into() }), state));
                }
                tokio::select! {
                    () = state.end.as_mut()? => {
                        state.end = None;
                        return Some((Err(status::etcd(Etcd::Stopped)), state));
                    }
                    () = state.health.changed() => {}
                }
            }
        }))
    }
}

type StatusStream = Pin<Box<dyn Stream<Item = Result<CheckResponse, Status>> + Send>>;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::future::{pending, ready};

    use futures_util::FutureExt as _;
    use prost::Message as _;
    use tokio_stream::StreamExt as _;
    use tonic::Code;

    use super::*;

    fn about(service: &str) -> CheckRequest {
        CheckRequest { service: service.to_owned() }
    }

    fn good() -> Health {
        Health { defragmentations: None, refusals: watch::Sender::default().subscribe() }
    }

    #[test]
    fn a_server_is_not_serving_during_a_defragmentation() {
        let (running, defragmentations) = watch::channel(0);
        let health = Health { defragmentations: Some(defragmentations), ..good() };
        let now = || health.check(&about("")).unwrap().status();
        let mut responses = health.clone().watch(&about(""), pending());
        let mut next = || responses.next().now_or_never().map(|response| response.unwrap().unwrap().status());
        assert_eq!((now(), next(), next()), (Serving::Yes, Some(Serving::Yes), None));
        running.send_replace(2);
        assert_eq!((now(), next(), next()), (Serving::No, Some(Serving::No), None));
        running.send_replace(1);
        assert_eq!(next(), None, "nothing new");
        running.send_replace(0);
        assert_eq!((now(), next()), (Serving::Yes, Some(Serving::Yes)));
        drop(running);
        assert_eq!(next(), None);
    }

    #[test]
    fn a_server_is_not_serving_while_its_gate_is_closed() {
        let gate = service::gate::KeyGate::default();
        let mut responses = Health { refusals: gate.subscribe(), ..good() }.watch(&about(""), pending());
        let mut next = || responses.next().now_or_never().map(|response| response.unwrap().unwrap().status());
        assert_eq!((next(), next()), (Some(Serving::Yes), None));
        gate.set(GateCause::Differs, Some(String::new()));
        assert_eq!((next(), next()), (Some(Serving::No), None));
        gate.set(GateCause::Differs, None);
        assert_eq!(next(), Some(Serving::Yes));
    }

    #[test]
    fn only_the_empty_name_is_known() {
        // Field 1, varint 1.
        assert_eq!(good().check(&about("")).unwrap().encode_to_vec(), [8, 1]);
        let refusal = good().check(&about("etcdserverpb.KV")).unwrap_err();
        assert_eq!((refusal.code(), refusal.message()), (Code::NotFound, "unknown service"));
    }

    #[test]
    fn a_list_has_the_empty_name() {
        let list = good().list(ListRequest {});
        assert_eq!(list.statuses[""].status(), Serving::Yes);
        assert_eq!(list.statuses.len(), 1);
    }

    #[test]
    fn a_watch_begins_with_the_state_and_stays_open() {
        for (service, status) in [("", Serving::Yes), ("other", Serving::UnknownService)] {
            let mut responses = good().watch(&about(service), pending());
            assert_eq!(responses.next().now_or_never().unwrap().unwrap().unwrap().status(), status);
            assert!(responses.next().now_or_never().is_none(), "{service}: nothing new");
        }
    }

    #[test]
    fn a_watch_ends_with_the_member() {
        let mut responses = good().watch(&about(""), ready(()));
        assert!(responses.next().now_or_never().unwrap().unwrap().is_ok());
        let end = responses.next().now_or_never().unwrap().unwrap().unwrap_err();
        assert_eq!(end.message(), "etcdserver: server stopped");
        assert!(responses.next().now_or_never().unwrap().is_none());
    }
}
