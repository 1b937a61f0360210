//! Checks each request and passes it to its service.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use admission::Resource;
use api::cairnpb::inspect_server::InspectServer;
use api::codec::MessageCodec;
use api::error::Error as Etcd;
use api::etcdserverpb::auth_server::AuthServer;
use api::etcdserverpb::cluster_server::ClusterServer;
use api::etcdserverpb::kv_server::KvServer;
use api::etcdserverpb::lease_server::LeaseServer;
use api::etcdserverpb::maintenance_server::MaintenanceServer;
use api::etcdserverpb::{RangeRequest, WatchRequest, WatchResponse};
use api::v3electionpb::election_server::ElectionServer;
use api::v3lockpb::lock_server::LockServer;
use http::uri::PathAndQuery;
use http_body_util::{BodyExt as _, Either};
use hyper::body::Incoming;
use ports::calls::{self, Messages, RpcMetrics, code_in, deadline, refused, unknown};
use server::{Credentials, Member, REQUEST_OVERHEAD};
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::Service;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};

use crate::access;
use crate::auth::AuthService;
use crate::caller::LocalServices;
use crate::cluster::ClusterService;
use crate::codec::WireCodec;
use crate::election::ElectionService;
use crate::facts::{self, Facts, Observers};
use crate::flow::Flow;
use crate::health::{self, Health};
use crate::incoming::{self, RequestBody};
use crate::inspect::InspectService;
use crate::kv::KvService;
use crate::leader::{self, LeaderWatch};
use crate::lease::LeaseService;
use crate::load::{self, Load};
use crate::lock::LockService;
use crate::lock_queue::Places;
use crate::maintenance::MaintenanceService;
use crate::outgoing;
use crate::range::{self, RangeReply};
use crate::reflection::{self, Reflection};
use crate::status;
use crate::trace::Tracer;
use crate::{watch, watch_body};

/// The compression of requests that Go's gRPC library supports, and so etcd. Answers are not compressed: clients announce
/// that they can read compressed ones whether or not they want them.
const GZIP: CompressionEncoding = CompressionEncoding::Gzip;

/// The memory of a `Diff` while it is sent: a response as it is read, decoded and encoded, and the one before it.
const DIFF_WINDOW: usize = 4 << 20;

/// gRPC's standard health service.
const HEALTH: &str = "grpc.health.v1.Health";

/// Whether a learner serves a call. It refuses linearizable ranges later.
fn serves_learners(service: &str, method: &str) -> bool {
    matches!(
        (service, method),
        ("etcdserverpb.KV", "Range")
            | ("etcdserverpb.Maintenance", "Status" | "Snapshot")
            | ("cairnpb.Inspect", _)
    )
}

/// Whether a call returns a stream.
fn is_stream(service: &str, method: &str) -> bool {
    matches!(
        (service, method),
        ("etcdserverpb.Watch", "Watch")
            | ("etcdserverpb.Lease", "LeaseKeepAlive")
            | ("etcdserverpb.KV", "RangeStream")
            | ("etcdserverpb.Maintenance", "Snapshot")
            | ("v3electionpb.Election", "Observe")
            | ("cairnpb.Inspect", "Diff")
            | (HEALTH, "Watch")
    )
}

/// The service and the method of a path.
fn service_and_method(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/')?.rsplit_once('/')
}

/// All gRPC services of a member. Cloning is cheap; every connection has a clone.
#[derive(Clone)]
pub struct Services {
    member: Arc<Member>,
    metrics: Arc<RpcMetrics>,
    tracer: Option<Tracer>,
    observers: Arc<Observers>,
    leader: LeaderWatch,
    kv: KvServer<KvService>,
    lease: LeaseServer<LeaseService>,
    cluster: ClusterServer<ClusterService>,
    maintenance: MaintenanceServer<MaintenanceService>,
    auth: AuthServer<AuthService>,
    lock: LockServer<LockService>,
    election: ElectionServer<ElectionService>,
    inspect: InspectServer<InspectService>,
    reflection: Reflection,
    health: Health,
}

impl Services {
    /// The services of `member`.
    pub fn new(member: Arc<Member>) -> Self {
        let limit = member.config().max_request_bytes.saturating_add(REQUEST_OVERHEAD);
        let metrics =
            Arc::new(RpcMetrics::new(member.metrics().registry(), member.config().extensive_metrics));
        let config = member.config();
        let observers =
            Arc::new(Observers { load: Load::new(config.shards), log: config.access_log.clone() });
        let kv = Arc::new(KvService { member: Arc::clone(&member) });
        let lease = Arc::new(LeaseService {
            member: Arc::clone(&member),
            messages: metrics.messages("/etcdserverpb.Lease/LeaseKeepAlive"),
        });
        let services = LocalServices {
            member: Arc::clone(&member),
            kv: Arc::clone(&kv),
            lease: Arc::clone(&lease),
            places: Places::default(),
        };
        let cluster = ClusterService { member: Arc::clone(&member) };
        let auth = AuthService { member: Arc::clone(&member) };
        let maintenance = MaintenanceService { member: Arc::clone(&member) };
        crate::inspect::report_to_peers(&member, Arc::clone(&observers));
        let inspect = InspectService { member: Arc::clone(&member), observers: Arc::clone(&observers) };
        Self {
            metrics,
            tracer: Tracer::new(&member),
            observers,
            leader: LeaderWatch::new(),
            kv: KvServer::from_arc(kv).max_decoding_message_size(limit).accept_compressed(GZIP),
            lease: LeaseServer::from_arc(lease).max_decoding_message_size(limit).accept_compressed(GZIP),
            cluster: ClusterServer::new(cluster).max_decoding_message_size(limit).accept_compressed(GZIP),
            maintenance: MaintenanceServer::new(maintenance)
                .max_decoding_message_size(limit)
                .accept_compressed(GZIP),
            auth: AuthServer::new(auth).max_decoding_message_size(limit).accept_compressed(GZIP),
            lock: LockServer::new(LockService(services.clone()))
                .max_decoding_message_size(limit)
                .accept_compressed(GZIP),
            election: ElectionServer::new(ElectionService(services))
                .max_decoding_message_size(limit)
                .accept_compressed(GZIP),
            inspect: InspectServer::new(inspect).max_decoding_message_size(limit).accept_compressed(GZIP),
            reflection: Reflection::new(),
            health: Health::of(&member),
            member,
        }
    }

    /// Serves one call of this process, such as the JSON gateway's.
    pub async fn call(&self, request: http::Request<Body>) -> http::Response<Body> {
        self.serve(None, Box::new(request.map(|body| RequestBody::new(Either::Right(body))))).await
    }

    /// Serves one call of a connection.
    pub fn call_from(
        &self,
        remote: Option<SocketAddr>,
        request: http::Request<Incoming>,
    ) -> impl Future<Output = http::Response<Body>> + Send {
        self.serve(remote, Box::new(request.map(|body| RequestBody::new(Either::Left(body)))))
    }

    /// The request is boxed, since each of the functions that pass it on would else have room for it twice.
    async fn serve(
        &self,
        remote: Option<SocketAddr>,
        mut request: Box<http::Request<RequestBody>>,
    ) -> http::Response<Body> {
        let limit = match deadline::of(request.headers()) {
            Ok(limit) => limit,
            Err(why) => return deadline::refuse(why),
        };
        let mut call = self.metrics.start(request.uri().path(), request.headers());
        call.remote = remote;
        let begin = |tracer: &Tracer| tracer.begin(request.uri().path(), request.headers());
        // A call of an unknown method leaves no trace.
        let trace = self.tracer.as_ref().filter(|_| call.is_known()).and_then(begin);
        if let Some(trace) = &trace {
            request.extensions_mut().insert(trace.clone());
        }
        if let Some(number) = call.number() {
            let facts = Facts::begin(&self.observers, number, &*request);
            call.observer = Some(facts.observer());
            request.extensions_mut().insert(facts);
        }
        let began = Instant::now();
        let bound = limit.filter(|_| {
            let method = service_and_method(request.uri().path());
            method.is_some_and(|(service, method)| is_stream(service, method))
        });
        let response = deadline::keep(limit, pin!(self.dispatch(request, call.is_known()))).await;
        let response = call.finish(refused(response), self.member.config().warning_request);
        if let Some(trace) = trace {
            trace.end(code_in(response.headers()) as i64);
        }
        match bound {
            Some(limit) => deadline::bind(response, limit.saturating_sub(began.elapsed())),
            None => response,
        }
    }

    async fn dispatch(
        &self,
        mut request: Box<http::Request<RequestBody>>,
        known: bool,
    ) -> http::Response<Body> {
        let path = request.uri().path_and_query().cloned();
        let path = path.as_ref().map_or("", PathAndQuery::path);
        let Some((service, method)) = service_and_method(path) else {
            return Status::unimplemented(format!("malformed method name: {path:?}")).into_http();
        };
        if (known || service == HEALTH) && !serves_learners(service, method) && self.member.is_learner() {
            return status::etcd(Etcd::NotSupportedForLearner).into_http();
        }
        if known && !calls::version_is_text(request.headers()) {
            return status::etcd(Etcd::InvalidClientApiVersion).into_http();
        }
        let requires_leader = leader::is_required(request.headers());
        if requires_leader && !leader::is_there(&self.member).await {
            return status::etcd(Etcd::NoLeader).into_http();
        }
        let Some(gate) = access::gate(service, method) else {
            // A method without a gate is never served.
            return unknown(service, method).into_http();
        };
        let credentials = access::credentials(request.headers(), request.extensions());
        if access::needs_current_users(&self.member, service, method, gate) {
            if let Err(error) = self.member.await_users().await {
                return status::server(error).into_http();
            }
        } else {
            self.member.await_token(&credentials).await;
        }
        if let Err(refusal) = access::admit(&self.member, gate, &credentials, request.extensions()) {
            return refusal.into_http();
        }
        if credentials != Credentials::default() {
            request.extensions_mut().insert(credentials);
        }
        let _memory = match known {
            true => match incoming::admit(&self.member, method, &mut request, self.request_limit()).await {
                Ok(admitted) => Some(admitted),
                Err(refusal) => return refusal.into_http(),
            },
            false => None,
        };
        if !requires_leader {
            return self.route((service, method), request, known).await;
        }
        let is_stream = is_stream(service, method);
        let response = self.route((service, method), request, known).await;
        if is_stream { self.leader.bind(response) } else { response }
    }

    /// Ends streams that require a leader when there is none for too long. Runs until the member stops.
    pub async fn monitor_leader(self) {
        self.leader.monitor(self.member).await;
    }

    /// Has the counts of who does what begin anew in time. Runs until the member stops.
    pub async fn monitor_load(self) {
        loop {
            tokio::select! {
                () = server::next_look(load::SLICE) => {}
                () = self.member.stopping() => return,
            }
            let time = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64);
            self.observers.load.tick(time, self.member.backend().size());
        }
    }

    /// Has the service answer. What it does is boxed, since all calls would else carry the room for the largest of them.
    async fn route(
        &self,
        (service, method): (&str, &str),
        request: Box<http::Request<RequestBody>>,
        known: bool,
    ) -> http::Response<Body> {
        match (service, method) {
            ("etcdserverpb.KV", "Range") => Box::pin(self.range(*request)).await,
            ("etcdserverpb.Watch", "Watch") => Box::pin(self.watch(*request)).await,
            ("etcdserverpb.KV", _) if known => {
                outgoing::attach(answered(self.kv.clone().call(*request).await))
            }
            ("etcdserverpb.Lease", _) if known => {
                outgoing::attach(answered(self.lease.clone().call(*request).await))
            }
            ("etcdserverpb.Cluster", _) if known => answered(self.cluster.clone().call(*request).await),
            ("etcdserverpb.Maintenance", _) if known => {
                answered(self.maintenance.clone().call(*request).await)
            }
            ("etcdserverpb.Auth", _) if known => answered(self.auth.clone().call(*request).await),
            ("v3lockpb.Lock", _) if known => answered(self.lock.clone().call(*request).await),
            ("v3electionpb.Election", _) if known => answered(self.election.clone().call(*request).await),
            ("cairnpb.Inspect", "Diff") => Box::pin(self.diff(*request)).await,
            ("cairnpb.Inspect", _) if known => answered(self.inspect.clone().call(*request).await),
            (HEALTH, "Check") => {
                Box::pin(self.plain().unary(health::Check(self.health.clone()), *request)).await
            }
            (HEALTH, "List") => {
                Box::pin(self.plain().unary(health::List(self.health.clone()), *request)).await
            }
            (HEALTH, "Watch") => {
                let watch = health::Watch(self.health.clone(), Arc::clone(&self.member));
                Box::pin(self.plain().server_streaming(watch, *request)).await
            }
            (service, _) if service.starts_with(reflection::PREFIX) => {
                Box::pin(self.reflection.call(service, (*request).map(Body::new))).await
            }
            _ => unknown(service, method).into_http(),
        }
    }

    fn request_limit(&self) -> usize {
        self.member.config().max_request_bytes.saturating_add(REQUEST_OVERHEAD)
    }

    /// Serves a stream of long messages that tonic encodes, within one window of the budget.
    async fn diff(&self, request: http::Request<RequestBody>) -> http::Response<Body> {
        let flow = Flow::of(&self.member, request.extensions(), b"");
        let permit = match flow.reserve(Resource::Responses, DIFF_WINDOW, 0).await {
            Ok(permit) => permit,
            Err(refusal) => return refusal.into_http(),
        };
        answered(self.inspect.clone().call(request).await).map(|body| {
            outgoing::watched(&self.member, flow.connection().clone(), |windows| {
                let window = windows.open(permit, Duration::MAX);
                Body::new(body.map_frame(move |frame| frame.map_data(|data| window.charge(data))))
            })
        })
    }

    async fn range(&self, request: http::Request<RequestBody>) -> http::Response<Body> {
        let response = Grpc::new(WireCodec::<RangeReply, RangeRequest>::default())
            .apply_max_message_size_config(Some(self.request_limit()), None)
            .accept_compressed(GZIP)
            .unary(RangeCall(Arc::clone(&self.member)), request)
            .await;
        outgoing::attach(response)
    }

    async fn watch(&self, request: http::Request<RequestBody>) -> http::Response<Body> {
        let watch = WatchCall(Arc::clone(&self.member), self.metrics.messages("/etcdserverpb.Watch/Watch"));
        outgoing::attach(self.plain().streaming(watch, request).await)
    }

    /// Serves a method without its generated service, with messages that prost encodes.
    fn plain<A, Q>(&self) -> Grpc<MessageCodec<A, Q>>
    where
        A: prost::Message + 'static,
        Q: prost::Message + Default + 'static,
    {
        Grpc::new(MessageCodec::default())
            .apply_max_message_size_config(Some(self.request_limit()), None)
            .accept_compressed(GZIP)
    }
}

fn answered(response: Result<http::Response<Body>, Infallible>) -> http::Response<Body> {
    match response {
        Ok(response) => response,
        Err(never) => match never {},
    }
}

struct RangeCall(Arc<Member>);

impl tonic::server::UnaryService<RangeRequest> for RangeCall {
    type Response = RangeReply;
    type Future = tonic::codegen::BoxFuture<Response<RangeReply>, Status>;

    fn call(&mut self, request: Request<RangeRequest>) -> Self::Future {
        Box::pin(range::serve(Arc::clone(&self.0), request))
    }
}

struct WatchCall(Arc<Member>, Messages);

impl tonic::server::StreamingService<WatchRequest> for WatchCall {
    type Response = WatchResponse;
    /// The frames replace this stream in the response.
    type ResponseStream = tokio_stream::Empty<Result<WatchResponse, Status>>;
    type Future = std::future::Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<tonic::Streaming<WatchRequest>>) -> Self::Future {
        let credentials = request.extensions().get::<Credentials>().cloned().unwrap_or_default();
        let facts = facts::of(request.extensions()).cloned();
        let frames =
            watch::frames(Arc::clone(&self.0), credentials, facts, request.into_inner(), self.1.clone());
        std::future::ready(Ok(outgoing::replace(tokio_stream::empty(), watch_body::body(&self.0, frames))))
    }
}
