//! The steps that every call passes, whether it arrives as gRPC or through the JSON gateway: it is counted,
//! checked and admitted, its request is read, and its function is called.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use admission::Resource;
use api::error::Error as Etcd;
use api::{Method, MethodKind};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::header::CONTENT_TYPE;
use http::{Extensions, HeaderMap, HeaderValue};
use server::{Member, REQUEST_OVERHEAD};
use service::Call;
use service::flow::{Flow, RequestMemory};
use tonic::body::Body;
use tonic::{Code, Status};
use transport::calls::{self, RpcMetrics, code_in, deadline, refused, unknown};
use transport::{GrpcRequest, Reply};

use crate::activity::History;
use crate::caller::Caller;
use crate::health::Health;
use crate::incoming::{self, Admitted, Requests};
use crate::leader::{self, LeaderWatch};
use crate::load::{self, Load};
use crate::messages::{self, RequestMessages, ResponseMessages, RpcOutput};
use crate::record::{CallRecord, Observers};
use crate::reflection::{self, Reflection};
use crate::sections::PREFIX;
use crate::trace::Tracer;
use crate::{compressed, named_keys, rpcs, status};

/// All services of a member. Clones share them.
#[derive(Clone)]
pub struct Services(Arc<Handlers>);

pub(crate) struct Handlers {
    pub(crate) member: Arc<Member>,
    pub(crate) metrics: RpcMetrics,
    pub(crate) health: Health,
    tracer: Option<Tracer>,
    pub(crate) observers: Arc<Observers>,
    leader: LeaderWatch,
    reflection: Reflection,
}

/// A call whose requests have not been read.
struct IncomingRpc<'a> {
    caller: &'a Arc<Caller>,
    headers: &'a HeaderMap,
    began: Instant,
    deadline: Option<Instant>,
    /// Whether the budget has no room for the responses that this client has not read. A unary call is then
    /// refused.
    is_backlogged: bool,
    /// The requests, until `dispatch` moves them out to read them.
    input: Option<RpcInput>,
}

enum RpcInput {
    Grpc(transport::RequestBody),
    /// Messages from the JSON gateway, with the memory that it has reserved for them.
    Messages(RequestMessages, Option<RequestMemory>),
}

impl Services {
    /// The services of `member`.
    pub fn new(member: Arc<Member>) -> Self {
        let config = member.config();
        let observers = Arc::new(Observers {
            load: Load::new(config.shards),
            history: History::default(),
            log: config.access_log.clone(),
        });
        crate::inspect::report_to_peers(&member, Arc::clone(&observers));
        Self(Arc::new(Handlers {
            metrics: RpcMetrics::new(member.metrics().registry(), config.extensive_metrics),
            health: Health::of(&member),
            tracer: Tracer::new(&member),
            observers,
            leader: LeaderWatch::new(),
            reflection: Reflection::new(),
            member,
        }))
    }

    /// Serves a call that did not arrive as gRPC. `extensions` describe the client's connection.
    pub async fn call(
        &self,
        method: Method,
        headers: HeaderMap,
        mut extensions: Extensions,
        requests: RequestMessages,
    ) -> Result<ResponseMessages, Status> {
        let input = Some(RpcInput::Messages(requests, extensions.remove()));
        let caller = &Arc::new(Caller::new(&self.0, method, &headers, &extensions));
        let headers = &headers;
        let began = Instant::now();
        let mut rpc = IncomingRpc { caller, headers, began, deadline: None, is_backlogged: false, input };
        match self.0.serve(&mut rpc).await {
            Reply::Message(framed) => Ok(ResponseMessages::One(framed.slice(PREFIX..))),
            Reply::Response(response) => match Status::from_header_map(response.headers()) {
                Some(status) if status.code() != Code::Ok => Err(status),
                _ => Ok(ResponseMessages::Stream(response.into_body())),
            },
        }
    }

    /// Serves a gRPC call. `connection` returns the description of the client's connection. It is called only
    /// for the connection's first request with this path and these headers.
    pub fn call_grpc(
        &self,
        request: GrpcRequest,
        connection: &dyn Fn() -> Extensions,
    ) -> impl Future<Output = Reply> + Send + 'static + use<> {
        let http::request::Parts { uri, headers, .. } = &request.head.parts;
        // `derived` computes a value once and caches it with the request's headers. `serve_grpc` reads it
        // from there.
        request.head.derived(|| match Method::from_path(uri.path()) {
            Some(method) => Route::Listed(Arc::new(Caller::new(&self.0, method, headers, &connection()))),
            None => Route::Unlisted(Arc::clone(&self.0)),
        });
        serve_grpc(request)
    }

    /// Closes the streams that require a leader, whenever the member has had no leader for too long. Runs
    /// until the member stops.
    pub async fn monitor_leader(self) {
        self.0.leader.clone().monitor(Arc::clone(&self.0.member)).await;
    }

    /// Keeps the problems in a replica's reports current, until it stops. Returns at once on a member.
    pub async fn monitor_replica(self) {
        const INTERVAL: Duration = Duration::from_secs(2);
        let member = &*self.0.member;
        let examining = async {
            while member.replication.is_replica() {
                server::report(member, crate::inspect::examine_replica).await;
                controllers::sleep_until_aligned_tick(member, INTERVAL).await;
            }
        };
        tokio::select! {
            () = examining => {}
            () = member.stopping() => {}
        }
    }

    /// `cairn top` and `cairn slow` count calls in *slices* of time. This task starts a new slice every
    /// [`load::SLICE`]. Runs until the member stops.
    pub async fn monitor_load(self) {
        let Observers { load, history, .. } = &*self.0.observers;
        loop {
            tokio::select! {
                () = controllers::sleep_until_aligned_tick(&*self.0.member, load::SLICE) => {}
                () = self.0.member.stopping() => return,
            }
            let time = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64);
            load.tick(time, self.0.member.backend().size());
            history.end_slice(&self.0.member, load);
        }
    }
}

/// Whether the path of a gRPC request is in the method table. The result is cached with the request's
/// headers.
enum Route {
    Listed(Arc<Caller>),
    Unlisted(Arc<Handlers>),
}

async fn serve_grpc(GrpcRequest { head, body, began, deadline, is_backlogged }: GrpcRequest) -> Reply {
    match head.derived(|| -> Route { unreachable!("`Services::call_grpc` has found the route") }) {
        Route::Listed(caller) => {
            let headers = &head.parts.headers;
            let input = Some(RpcInput::Grpc(body));
            caller
                .handlers
                .serve(&mut IncomingRpc { caller, headers, began, deadline, is_backlogged, input })
                .await
        }
        Route::Unlisted(handlers) => {
            Box::pin(handlers.serve_unlisted(http::Request::from_parts(head.parts.clone(), body)))
                .await
                .into()
        }
    }
}

impl Handlers {
    /// Counts, traces and records a call.
    async fn serve(&self, rpc: &mut IncomingRpc<'_>) -> Reply {
        let caller = rpc.caller;
        let method = rpc.caller.method;
        let is_grpc = matches!(rpc.input, Some(RpcInput::Grpc(_)));
        let mut counted = caller.counters.start(rpc.began, rpc.deadline);
        // `listed` is the connection's entry in the list of `cairn clients`.
        caller.listed.iter().for_each(|listed| listed.count_request());
        let trace = self.tracer.as_ref().and_then(|tracer| tracer.begin(method.path(), rpc.headers));
        let record = Arc::new(CallRecord::new(Arc::clone(caller), self.member.time_of(rpc.began), trace));
        counted.observer = Some(Arc::clone(&record) as _);
        let mut call = Call::new(method, caller.credentials.clone());
        call.deadline = rpc.deadline.map(|deadline| self.member.time_of(deadline));
        call.observer = Some(Arc::clone(&record) as _);
        call.wants_previews = caller.wants_previews;
        call.wants_kept_history = caller.wants_kept_history;
        call.wants_confirmation = caller.wants_confirmation;
        call.accepts_differing_data = caller.accepts_differing_data;

        let output = match counted.is_expired() {
            true => Err(deadline::exceeded()),
            false => self.dispatch(rpc, &mut call, &record).await,
        };
        let output =
            if caller.wants_gzip { output.and_then(|output| self.compress(output, &call)) } else { output };
        let mut response = match output {
            Ok(RpcOutput::Message(framed)) => {
                counted.succeed();
                return Reply::Message(framed);
            }
            Ok(RpcOutput::WithMetadata(framed, _)) if !is_grpc => {
                counted.succeed();
                return Reply::Message(framed);
            }
            Ok(RpcOutput::WithMetadata(framed, metadata)) => success(*metadata, messages::unary_body(framed)),
            Ok(RpcOutput::Body(body)) if caller.requires_leader && method.kind() != MethodKind::Unary => {
                let while_stalled = leader::refusal_while_stalled(&self.member, Some(method));
                self.leader.bind(success(HeaderMap::new(), body), while_stalled)
            }
            Ok(RpcOutput::Body(body)) => success(HeaderMap::new(), body),
            Err(status) => refused(status.into_http()),
        };
        if caller.wants_gzip {
            response.headers_mut().insert("grpc-encoding", HeaderValue::from_static("gzip"));
        }
        // The tracing span of a streaming call ends here. The span of a unary call is ended by its
        // `CallRecord`.
        if let Some(trace) = record.trace.as_ref().filter(|_| method.kind() != MethodKind::Unary) {
            trace.end(code_in(response.headers()) as i64);
        }
        counted.finish(response).into()
    }

    fn compress(&self, output: RpcOutput, call: &Call) -> Result<RpcOutput, Status> {
        Ok(match output {
            RpcOutput::Message(framed) => {
                RpcOutput::WithMetadata(compressed::message(&framed)?, Box::default())
            }
            RpcOutput::WithMetadata(framed, metadata) => {
                RpcOutput::WithMetadata(compressed::message(&framed)?, metadata)
            }
            RpcOutput::Body(body) => {
                RpcOutput::Body(compressed::body(body, Flow::of(&*self.member, call, b"")))
            }
        })
    }

    /// Checks that a call may start, receives its request, and calls its function.
    async fn dispatch(
        &self,
        rpc: &mut IncomingRpc<'_>,
        call: &mut Call,
        record: &Arc<CallRecord>,
    ) -> Result<RpcOutput, Status> {
        let member = &*self.member;
        let caller = &**rpc.caller;
        service::access::check_learner(member, call.method).map_err(status::of)?;
        if member.replication.is_replica() && call.method.needs_member() {
            return Err(Status::failed_precondition(
                "this is a replica: send this request to a member of the cluster",
            ));
        }
        // After a promoted replica has replaced this cluster, a watch here would never get an event.
        if matches!(call.method, Method::Watch | Method::Observe) && server::is_superseded(member) {
            return Err(status::of(apply::Rejection::Fenced));
        }
        if !caller.has_valid_version {
            return Err(Etcd::InvalidClientApiVersion.into());
        }
        if rpc.is_backlogged && call.method.kind() == MethodKind::Unary {
            Flow::of(member, call, b"").count_refusal(Resource::Calls);
            return Err(Etcd::RequestTooManyRequests.into());
        }
        if caller.requires_leader {
            leader::require(member, Some(call.method)).await?;
        }
        let find_keys = self.observers.log.as_ref().and_then(|_| named_keys::finder(call.method));
        let admitted = match service::access::admit(member, call).await.map_err(status::of) {
            // A refusal is returned at once, unless the access log needs the request's keys. The request is
            // then read first.
            Err(refusal) if find_keys.is_none() => return Err(refusal),
            admitted => admitted,
        };
        let mut input = rpc.input.take().expect("a call is dispatched once");
        // A short request that has arrived completely is taken at once, without a reservation of memory.
        let short = match &mut input {
            RpcInput::Grpc(body) if caller.encoding.is_none() => incoming::take_short(call.method, body),
            _ => None,
        };
        let (requests, _memory) = match short {
            Some(message) => (RequestMessages::One(message), None),
            None => Box::pin(self.receive(caller, input, call))
                .await
                .map(|(requests, memory)| (requests, Some(memory)))?,
        };
        if let (Some(find), RequestMessages::One(request)) = (find_keys, &requests) {
            call.record(|details| details.named = find(request.clone()).into_iter().collect());
        }
        // Returns a refusal that was delayed for the access log.
        admitted?;
        rpcs::call(self, call, record, requests).await
    }

    /// Receives the only request of a call, once there is memory for it. A stream of requests is not read
    /// here.
    async fn receive(
        &self,
        caller: &Caller,
        input: RpcInput,
        call: &mut Call,
    ) -> Result<(RequestMessages, Admitted), Status> {
        let member = &*self.member;
        let connection = &caller.connection;
        let encoding = caller.encoding.as_ref();
        let limit = member.config().max_request_bytes.saturating_add(REQUEST_OVERHEAD);
        let stream = match input {
            RpcInput::Grpc(body) if call.method.kind() == MethodKind::BidiStream => {
                Requests::new(body, encoding, limit)?.into_stream(member, call.method, connection)?
            }
            // Nothing is reserved here, because the JSON gateway has reserved a buffer for its stream.
            RpcInput::Messages(RequestMessages::Stream(stream), _) => {
                let checked =
                    move |message: Bytes| messages::check_length(message.len(), limit).map(|()| message);
                stream.map(move |message| checked(message?)).boxed()
            }
            RpcInput::Grpc(body) => {
                let requests = Requests::new(body, encoding, limit)?;
                let (message, admitted) = requests.into_one(member, call, connection).await?;
                return Ok((RequestMessages::One(message), admitted));
            }
            RpcInput::Messages(RequestMessages::One(message), memory) => {
                messages::check_length(message.len(), limit)?;
                let admitted = incoming::admit_received(member, call, connection, memory, message.len())?;
                return Ok((RequestMessages::One(message), admitted));
            }
        };
        Ok((RequestMessages::Stream(stream), Admitted::default()))
    }

    /// Serves reflection, and refuses all other paths that are not in the method table. These calls are not
    /// counted.
    async fn serve_unlisted(&self, request: http::Request<transport::RequestBody>) -> http::Response<Body> {
        let path = request.uri().path().to_owned();
        // The path is not in the method table, so these counters count nothing.
        let uncounted = self.metrics.of(&path, request.headers());
        let respond = async {
            let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/'))
            else {
                return Status::unimplemented(format!("malformed method name: {path:?}")).into_http();
            };
            if leader::is_required(request.headers()) && leader::require(&self.member, None).await.is_err() {
                return status::etcd(Etcd::NoLeader).into_http();
            }
            if !service.starts_with(reflection::PREFIX) {
                return unknown(service, method).into_http();
            }
            self.reflection.call(service, request.map(Body::new)).await
        };
        uncounted.start(Instant::now(), None).finish(refused(respond.await))
    }
}

fn success(mut headers: HeaderMap, body: Body) -> http::Response<Body> {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(calls::CONTENT_TYPE));
    let mut response = http::Response::new(body);
    *response.headers_mut() = headers;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each call copies these values, some of them several times. Box what only rare calls need.
    #[test]
    fn the_futures_and_values_of_a_call_stay_small() {
        fn future_size<F>(_: fn(GrpcRequest) -> F) -> usize {
            size_of::<F>()
        }
        let sizes = [
            ("the future", future_size(serve_grpc), 3072),
            ("GrpcRequest", size_of::<GrpcRequest>(), 128),
            ("Call", size_of::<Call>(), 160),
            ("CallRecord", size_of::<CallRecord>(), 368),
            ("the output", size_of::<Result<RpcOutput, Status>>(), 64),
            ("Reply", size_of::<Reply>(), 32),
            ("Outcome", size_of::<Result<apply::Reply, apply::Rejection>>(), 160),
        ];
        let grown: Vec<_> = sizes.iter().filter(|(_, bytes, most)| bytes > most).collect();
        assert!(grown.is_empty(), "{grown:?}");
    }
}
