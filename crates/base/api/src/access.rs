//! The table of all HTTP routes of a member, and who may call each.
//!
//! What the client port would refuse a caller, no route that Cairn has added gives that caller. etcd's own peer routes keep etcd's
//! rules, so that members never lose each other.
//!
//! The routers match on [`Route`], so a path without a row is not served. [`decide`] is the only place that weighs credentials.
//! The RPCs of the client port have their own table, [`crate::Method`].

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

/// Who may call a route, among those whom the port's TLS handshake accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Everybody.
    Open,
    /// It carries RPCs, which [`crate::Method::requirement`] decides.
    Rpc,
    /// Everybody, but the names of tenants only for a caller who could list them.
    Metrics,
    /// Everybody until the members require signatures. It is for etcd's routes, and for those that give no more than they do: IDs,
    /// checksums, timings, and what Raft's messages can do.
    Members,
    /// Like `Members`, but only peers while the client port demands a credential.
    Guarded,
    /// Like `Guarded`, or root's token where that is all that the client port demands.
    Report,
    /// Like `Guarded`, and only with the secret if there is one.
    Repair,
    /// Like `Repair`. Others may only take a place that `member add` has made for them.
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

// A path that ends with a slash covers all below it. The first row that fits counts.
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

    // etcd's.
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

    // Cairn's.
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

    /// Whether this port has it.
    pub fn is_at(self, port: Port) -> bool {
        let own = Self::ROWS[self as usize].0;
        own == port || (own, port) == (Port::Metrics, Port::Client)
    }

    /// Who may call it.
    pub const fn rule(self) -> Rule {
        Self::ROWS[self as usize].1
    }

    /// All its paths.
    pub const fn paths(self) -> &'static [&'static str] {
        Self::ROWS[self as usize].2
    }

    /// The path that Cairn's own requests use.
    pub const fn path(self) -> &'static str {
        self.paths()[0]
    }

    /// Whether a request must be signed once the members require signatures. The peer port checks that before it reads a body.
    pub fn needs_signature(self) -> bool {
        self.is_at(Port::Peer) && self.rule() != Rule::Open
    }
}

/// A certificate that a port has verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Certificate {
    /// There is none.
    #[default]
    None,
    /// It is a client's, or could be.
    Client,
    /// It is a peer's.
    Peer,
}

/// What a caller has shown.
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
    /// Whether it has a peer's credential.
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
    /// `--metrics-tenant-names`.
    pub publishes_tenants: bool,
}

/// The answer of the table. A reason names what the caller lacks, and the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The request is served.
    Serve,
    /// It is served only as far as its [`Rule`] says.
    Limit(&'static str),
    /// It is refused.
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

/// Decides a request that has the signature that [`Route::needs_signature`] asks for.
pub fn decide(route: Route, caller: Caller, policy: Policy) -> Verdict {
    let is_closed = policy.has_users || policy.has_client_certificates;
    let no_peer = (!caller.is_peer()).then_some(match caller.certificate {
        Certificate::Client => CLIENTS_CERTIFICATE,
        Certificate::None | Certificate::Peer => NO_CREDENTIAL,
    });
    let not_admitted = match policy.has_secret {
        true => (!caller.is_signed).then_some(NO_SECRET),
        false => no_peer.filter(|_| is_closed),
    };
    let refuse = |reason: Option<&'static str>| reason.map_or(Verdict::Serve, Verdict::Refuse);
    match route.rule() {
        Rule::Open | Rule::Rpc | Rule::Members => Verdict::Serve,
        Rule::Metrics => {
            let has_certificate = caller.certificate != Certificate::None;
            let could_list = !policy.has_users && (has_certificate || !policy.has_client_certificates);
            if could_list || policy.publishes_tenants {
                Verdict::Serve
            } else {
                Verdict::Limit(NO_TENANT_NAMES)
            }
        }
        Rule::Report if caller.is_root && !policy.has_client_certificates => Verdict::Serve,
        Rule::Guarded | Rule::Report => refuse(no_peer.filter(|_| is_closed)),
        Rule::Repair => refuse(not_admitted),
        Rule::Join => not_admitted.map_or(Verdict::Serve, Verdict::Limit),
        Rule::Replica => refuse(no_peer),
    }
}
