//! The steps that every call takes, whether it arrives as gRPC or through the JSON gateway.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::error::Error as Etcd;
use api::{Method, MethodKind};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::header::CONTENT_TYPE;
use http::{Extensions, HeaderMap, HeaderValue};
use hyper::body::Incoming;
use ports::calls::{self, RpcMetrics, code_in, deadline, refused, unknown};
use server::{Member, REQUEST_OVERHEAD};
use service::Call;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::cluster::ClusterService;
use crate::health::Health;
use crate::incoming::{self, Admitted, RequestBody};
use crate::inspect::InspectService;
use crate::leader::{self, LeaderWatch};
use crate::load::{self, Load};
use crate::maintenance::MaintenanceService;
use crate::messages::{self, RequestMessages, ResponseMessages, RpcOutput};
use crate::record::{CallRecord, Observers};
use crate::reflection::{self, Reflection};
use crate::segments::PREFIX;
use crate::trace::Tracer;
use crate::{access, rpcs, status};

/// All services of a member. Clones share them.
#[derive(Clone)]
pub struct Services(Arc<Handlers>);

pub(crate) struct Handlers {
    pub(crate) member: Arc<Member>,
    pub(crate) metrics: RpcMetrics,
    pub(crate) cluster: ClusterService,
    pub(crate) maintenance: MaintenanceService,
    pub(crate) inspect: InspectService,
    pub(crate) health: Health,
    tracer: Option<Tracer>,
    observers: Arc<Observers>,
    leader: LeaderWatch,
    reflection: Reflection,
}

/// A call whose requests have not been read.
struct IncomingRpc {
    method: Method,
    headers: HeaderMap,
    extensions: Extensions,
    remote: Option<SocketAddr>,
    timeout: Option<Duration>,
    /// None once it is being read.
    input: Option<RpcInput>,
}

enum RpcInput {
    Grpc(RequestBody),
    Messages(RequestMessages),
}

impl Services {
    /// The services of `member`.
    pub fn new(member: Arc<Member>) -> Self {
        let config = member.config();
        let observers =
            Arc::new(Observers { load: Load::new(config.shards), log: config.access_log.clone() });
        crate::inspect::report_to_peers(&member, Arc::clone(&observers));
        Self(Arc::new(Handlers {
            metrics: RpcMetrics::new(member.metrics().registry(), config.extensive_metrics),
            cluster: ClusterService { member: Arc::clone(&member) },
            maintenance: MaintenanceService { member: Arc::clone(&member) },
            inspect: InspectService { member: Arc::clone(&member), observers: Arc::clone(&observers) },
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
        extensions: Extensions,
        requests: RequestMessages,
    ) -> Result<ResponseMessages, Status> {
        let input = Some(RpcInput::Messages(requests));
        let mut rpc = IncomingRpc { method, headers, extensions, remote: None, timeout: None, input };
        let (response, message) = self.0.serve(&mut rpc).await;
        match (Status::from_header_map(response.headers()), message) {
            (Some(status), _) if status.code() != Code::Ok => Err(status),
            (_, Some(framed)) => Ok(ResponseMessages::One(framed.slice(PREFIX..))),
            (_, None) => Ok(ResponseMessages::Stream(response.into_body())),
        }
    }

    /// Serves a gRPC request.
    pub async fn call_from(
        &self,
        remote: Option<SocketAddr>,
        request: http::Request<Incoming>,
    ) -> http::Response<Body> {
        let timeout = match deadline::of(request.headers()) {
            Ok(timeout) => timeout,
            Err(why) => return deadline::refuse(why),
        };
        let Some(method) = Method::from_path(request.uri().path()) else {
            return Box::pin(self.0.serve_unlisted(request, timeout)).await;
        };
        let mut rpc = {
            let (http::request::Parts { headers, extensions, .. }, body) = request.into_parts();
            let input = Some(RpcInput::Grpc(RequestBody::new(body)));
            IncomingRpc { method, headers, extensions, remote, timeout, input }
        };
        match self.0.serve(&mut rpc).await {
            (response, Some(framed)) => response.map(|_| messages::unary_body(framed)),
            (response, None) => response,
        }
    }

    /// Ends streams that require a leader when there is none for too long. Runs until the member stops.
    pub async fn monitor_leader(self) {
        self.0.leader.clone().monitor(Arc::clone(&self.0.member)).await;
    }

    /// Starts a new period of the counts for `cairn top` at each interval. Runs until the member stops.
    pub async fn monitor_load(self) {
        loop {
            tokio::select! {
                () = duties::sleep_until_aligned_tick(&*self.0.member, load::SLICE) => {}
                () = self.0.member.stopping() => return,
            }
            let time = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64);
            self.0.observers.load.tick(time, self.0.member.backend().size());
        }
    }
}

impl Handlers {
    /// Counts, traces and records a call, and enforces its deadline. A whole response is returned beside its headers, framed.
    async fn serve(&self, rpc: &mut IncomingRpc) -> (http::Response<Body>, Option<Bytes>) {
        let (member, method, timeout) = (&self.member, rpc.method, rpc.timeout);
        let mut counted = self.metrics.start(method.path(), &rpc.headers);
        let trace = self.tracer.as_ref().and_then(|tracer| tracer.begin(method.path(), &rpc.headers));
        let record =
            Arc::new(CallRecord::new(member, &self.observers, method, &rpc.headers, &rpc.extensions, trace));
        (counted.remote, counted.observer) = (rpc.remote, Some(Arc::clone(&record) as _));
        let mut call = Call::new(method, access::credentials(&rpc.headers, &rpc.extensions));
        call.deadline = timeout.map(|timeout| member.now().saturating_add(timeout));
        call.observer = Some(Arc::clone(&record) as _);

        let mut message = None;
        let respond = async {
            match self.dispatch(rpc, &mut call, &record).await {
                Ok(output) => {
                    message = output.message;
                    let mut response = http::Response::new(output.body);
                    *response.headers_mut() = output.metadata.into_headers();
                    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                    response
                }
                Err(status) => refused(status.into_http()),
            }
        };
        let mut response = deadline::keep(timeout, pin!(respond)).await;
        if let Some(stats) = record.stats.get() {
            response.extensions_mut().insert((**stats).clone());
        }
        let mut response = counted.finish(response, member.config().warning_request);
        if let Some(trace) = &record.trace {
            trace.end(code_in(response.headers()) as i64);
        }
        if let Some(deadline) = call.deadline.filter(|_| method.kind() != MethodKind::Unary) {
            response = deadline::bind(response, deadline.saturating_sub(member.now()));
        }
        (response, message)
    }

    /// Checks that a call may start, receives its request, and calls its function.
    async fn dispatch(
        &self,
        rpc: &mut IncomingRpc,
        call: &mut Call,
        record: &Arc<CallRecord>,
    ) -> Result<RpcOutput, Status> {
        let member = &*self.member;
        service::access::check_learner(member, call.method).map_err(status::of)?;
        if member.replication.is_replica() && call.method.needs_member() {
            return Err(Status::failed_precondition(
                "this is a replica: send this request to a member of the cluster",
            ));
        }
        if matches!(call.method, Method::Watch | Method::Observe) && server::is_superseded(member) {
            return Err(status::of(apply::Rejection::Fenced));
        }
        if !calls::version_is_text(&rpc.headers) {
            return Err(Etcd::InvalidClientApiVersion.into());
        }
        let requires_leader = leader::is_required(&rpc.headers);
        if requires_leader && !leader::is_there(member).await {
            return Err(Etcd::NoLeader.into());
        }
        service::access::admit(member, call).await.map_err(status::of)?;
        let (requests, _memory) = self.receive(rpc, call).await?;
        let mut output = rpcs::call(self, call, record, requests).await?;
        if requires_leader && call.method.kind() != MethodKind::Unary {
            output.body = self.leader.bind(http::Response::new(output.body)).into_body();
        }
        Ok(output)
    }

    /// Receives the only request of a call, once there is memory for it. A stream of requests is not read here.
    async fn receive(
        &self,
        rpc: &mut IncomingRpc,
        call: &mut Call,
    ) -> Result<(RequestMessages, Admitted), Status> {
        let limit = self.member.config().max_request_bytes.saturating_add(REQUEST_OVERHEAD);
        let stream = match rpc.input.take().expect("a call is dispatched once") {
            RpcInput::Grpc(mut body) if call.method.kind() == MethodKind::BidiStream => {
                incoming::admit_stream(&self.member, call.method, &rpc.extensions, &mut body, limit)?;
                messages::unframe(&rpc.headers, body, limit)?.boxed()
            }
            // The JSON gateway has a buffer of its own.
            RpcInput::Messages(RequestMessages::Stream(stream)) => {
                stream.map(move |message| messages::check_length(message?, limit)).boxed()
            }
            RpcInput::Grpc(mut body) => {
                let admitted = incoming::admit(&self.member, call, &rpc.extensions, &mut body, limit).await?;
                let mut stream = messages::unframe(&rpc.headers, body, limit)?;
                let message =
                    stream.message().await?.ok_or_else(|| Status::internal("Missing request message."))?;
                stream.trailers().await?;
                return Ok((RequestMessages::One(message), admitted));
            }
            RpcInput::Messages(RequestMessages::One(message)) => {
                let message = messages::check_length(message, limit)?;
                let admitted =
                    incoming::admit_received(&self.member, call, &mut rpc.extensions, message.len())?;
                return Ok((RequestMessages::One(message), admitted));
            }
        };
        Ok((RequestMessages::Stream(stream), Admitted::default()))
    }

    /// Serves reflection, and refuses all other paths that are not in the method table. These calls are not counted.
    async fn serve_unlisted(
        &self,
        request: http::Request<Incoming>,
        timeout: Option<Duration>,
    ) -> http::Response<Body> {
        let path = request.uri().path().to_owned();
        let uncounted = self.metrics.start(&path, request.headers());
        let respond = async {
            let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/'))
            else {
                return Status::unimplemented(format!("malformed method name: {path:?}")).into_http();
            };
            if leader::is_required(request.headers()) && !leader::is_there(&self.member).await {
                return status::etcd(Etcd::NoLeader).into_http();
            }
            if !service.starts_with(reflection::PREFIX) {
                return unknown(service, method).into_http();
            }
            self.reflection.call(service, request.map(Body::new)).await
        };
        uncounted.finish(refused(deadline::keep(timeout, pin!(respond)).await), Duration::MAX)
    }
}
