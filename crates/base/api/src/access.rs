//! The table of all HTTP routes of a member, and who may call each.
//!
//! A route that Cairn has added never gives a caller anything that the client port would refuse that caller.
//! etcd's own peer routes keep etcd's rules, so that members can always reach each other.
//!
//! A *peer* is a caller that has signed its request with the *cluster secret*, which members and replicas
//! share, or that has a peer's certificate. The client port *demands a credential* if authentication is on,
//! or if it requires client certificates.
//!
//! The routers match on [`Route`], so a path without a row is not served. [`decide`] is the only place that
//! weighs credentials. The RPCs of the client port have their own table, [`crate::Method`].

/// A kind of port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// `--listen-client-urls`. It also has the routes of the metrics port.
    Client,
    /// `--listen-metrics-urls`.
    Metrics,
    /// `--listen-peer-urls`.
    Peer,
}

/// Who may call a route, among the callers that the port's TLS handshake accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Any caller.
    Open,
    /// The route carries RPCs, and [`crate::Method::requirement`] decides about each.
    Rpc,
    /// Any caller, but the names of tenants are included only for a caller that could list them at the client
    /// port.
    Metrics,
    /// Any caller, unless the members require signatures: then only callers that sign. Members can require
    /// signatures once they share a cluster secret. This rule is for etcd's routes, and for routes that
    /// expose no more than etcd's do: IDs, checksums, timings, and the effects of Raft messages.
    Members,
    /// Like `Members`, but only peers while the client port demands a credential.
    Guarded,
    /// Like `Guarded`, but root's token is accepted too, unless the client port requires certificates.
    Report,
    /// If the member has a cluster secret, only callers that sign with it. Otherwise like `Guarded`.
    Repair,
    /// Like `Repair`, but any other caller may still join as a member that `member add` has already added.
    Join,
    /// Only peers.
    Replica,
}

macro_rules! routes {
    ($($name:ident $port:ident $rule:ident $first:literal $(| $other:literal)*;)+) => {
        /// An HTTP route.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Route {
            $(#[doc = concat!("`", $first, "`")] $name,)+
        }

        impl Route {
            /// All routes.
            pub const ALL: &[Route] = &[$(Route::$name),+];
            const ROWS: &[(Port, Rule, &[&str])] = &[$((Port::$port, Rule::$rule, &[$first $(, $other)*])),+];
        }
    };
}

// Each row has the name, the port, the rule and the paths. A path that ends with a slash covers all paths
// below it. The first matching row applies.
routes! {
    Gateway           Client   Rpc      "/v3/" | "/v3beta/";
    ConsoleApi        Client   Rpc      "/console/api/";
    Console           Client   Open     "/console/";
    ClientVersion     Client   Open     "/version";
    Variables         Client   Open     "/debug/vars";
    Profiles          Client   Open     "/debug/pprof" | "/debug/pprof/";

    Health            Metrics  Open     "/health";
    Probes            Metrics  Open     "/livez" | "/livez/" | "/readyz" | "/readyz/";
    Metrics           Metrics  Metrics  "/metrics";

    // etcd's peer routes.
    Probing           Peer     Open     "/raft/probing";
    Members           Peer     Open     "/members";
    Version           Peer     Open     "/version";
    DowngradeEnabled  Peer     Open     "/downgrade/enabled";
    Message           Peer     Members  "/raft";
    Stream            Peer     Members  "/raft/stream/";
    Snapshot          Peer     Members  "/raft/snapshot";
    HashKv            Peer     Members  "/members/hashkv";
    Promote           Peer     Members  "/members/promote/";
    Leases            Peer     Members  "/leases";
    LeasesInternal    Peer     Members  "/leases/internal";

    // The peer routes that Cairn adds.
    Sending           Peer     Open     "/raft/sending/";
    Condition         Peer     Open     "/members/condition";
    SnapshotPairs     Peer     Members  "/raft/snapshot-pairs";
    LeasesBatch       Peer     Members  "/leases/batch";
    AppliedMembers    Peer     Members  "/applied-members";
    Sums              Peer     Members  "/members/sums";
    KeepHistory       Peer     Members  "/members/keep-history";
    Latencies         Peer     Members  "/members/latencies";
    Appointment       Peer     Members  "/members/appointment";
    Times             Peer     Guarded  "/members/times";
    Log               Peer     Guarded  "/members/log";
    Suspected         Peer     Guarded  "/members/suspected";
    Report            Peer     Report   "/members/report";
    Authors           Peer     Report   "/members/authors";
    Repair            Peer     Repair   "/members/repair";
    Join              Peer     Join     "/members/join";
    Feed              Peer     Replica  "/replicas/feed";
    Standbys          Peer     Replica  "/replicas/standbys";
}

impl Route {
    /// The route of a path at a port.
    pub fn find(port: Port, path: &str) -> Option<Route> {
        let fits = |own: &&str| if own.ends_with('/') { path.starts_with(own) } else { path == *own };
        Self::ALL.iter().copied().find(|route| route.is_at(port) && route.paths().iter().any(fits))
    }

    /// Whether `port` serves this route.
    pub fn is_at(self, port: Port) -> bool {
        let own = Self::ROWS[self as usize].0;
        own == port || (own, port) == (Port::Metrics, Port::Client)
    }

    /// The rule for who may call this route.
    pub const fn rule(self) -> Rule {
        Self::ROWS[self as usize].1
    }

    /// All paths of this route.
    pub const fn paths(self) -> &'static [&'static str] {
        Self::ROWS[self as usize].2
    }

    /// The path that Cairn's own requests use.
    pub const fn path(self) -> &'static str {
        self.paths()[0]
    }

    /// Whether a request must be signed once the members require signatures. The peer port checks that before
    /// it reads a body.
    pub fn needs_signature(self) -> bool {
        self.is_at(Port::Peer) && self.rule() != Rule::Open
    }
}

/// A certificate that a port has verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Certificate {
    /// The caller has presented no certificate.
    #[default]
    None,
    /// A client's certificate, or one that cannot be distinguished from a client's.
    Client,
    /// A peer's certificate.
    Peer,
}

/// The credentials that a caller has presented.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The request is signed with the cluster secret.
    pub is_signed: bool,
    /// The certificate of the connection.
    pub certificate: Certificate,
    /// The request has the token of a user with the role `root`.
    pub is_root: bool,
}

impl Caller {
    /// Whether the caller has a peer's credential: a signature or a certificate.
    pub fn is_peer(self) -> bool {
        self.is_signed || self.certificate == Certificate::Peer
    }
}

/// The settings of a member that decide access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Authentication is on.
    pub has_users: bool,
    /// The client port requires certificates.
    pub has_client_certificates: bool,
    /// The member has a cluster secret.
    pub has_secret: bool,
    /// `--metrics-tenant-names` is set, so the metrics show the names of tenants to any caller.
    pub publishes_tenants: bool,
}

/// The result of [`decide`]. Each string names the credential that the caller lacks, and the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessDecision {
    /// The request is served.
    Serve,
    /// The request is served in part, as [`Rule::Metrics`] and [`Rule::Join`] describe.
    Limit(&'static str),
    /// The request is refused.
    Refuse(&'static str),
}

const NO_CREDENTIAL: &str = "this request needs the cluster secret or a peer certificate: give the members \
    and this machine the same ETCD_CLUSTER_SECRET";
const NO_SECRET: &str = "the members of this cluster share a secret, which this machine does not have: give \
    this machine the same ETCD_CLUSTER_SECRET";
const CLIENTS_CERTIFICATE: &str = "one CA signs for clients and peers, and this machine's certificate could \
    be a client's: give this machine a certificate that is valid for servers and names its host, or give the \
    members and this machine the same ETCD_CLUSTER_SECRET";
const NO_TENANT_NAMES: &str = "the names of tenants need --metrics-tenant-names";

/// Decides whether a request is served. The router must already have checked the request's signature, if
/// [`Route::needs_signature`] requires one.
pub fn decide(route: Route, caller: Caller, policy: Policy) -> AccessDecision {
    let demands_credential = policy.has_users || policy.has_client_certificates;
    // Each of the next two values is the reason for a refusal, or `None` if the caller passes that check.
    let refusal_unless_peer = (!caller.is_peer()).then_some(match caller.certificate {
        Certificate::Client => CLIENTS_CERTIFICATE,
        Certificate::None | Certificate::Peer => NO_CREDENTIAL,
    });
    // To repair or join, a caller must sign with the cluster secret if the member has one.
    let refusal_unless_admitted = match policy.has_secret {
        true => (!caller.is_signed).then_some(NO_SECRET),
        false => refusal_unless_peer.filter(|_| demands_credential),
    };
    let refuse = |reason: Option<&'static str>| reason.map_or(AccessDecision::Serve, AccessDecision::Refuse);
    match route.rule() {
        Rule::Open | Rule::Rpc | Rule::Members => AccessDecision::Serve,
        Rule::Metrics => {
            let has_certificate = caller.certificate != Certificate::None;
            let could_list = !policy.has_users && (has_certificate || !policy.has_client_certificates);
            if could_list || policy.publishes_tenants {
                AccessDecision::Serve
            } else {
                AccessDecision::Limit(NO_TENANT_NAMES)
            }
        }
        Rule::Report if caller.is_root && !policy.has_client_certificates => AccessDecision::Serve,
        Rule::Guarded | Rule::Report => refuse(refusal_unless_peer.filter(|_| demands_credential)),
        Rule::Repair => refuse(refusal_unless_admitted),
        Rule::Join => refusal_unless_admitted.map_or(AccessDecision::Serve, AccessDecision::Limit),
        Rule::Replica => refuse(refusal_unless_peer),
    }
}
