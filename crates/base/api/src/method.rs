//! The table of all RPCs.
//!
//! `tests/generated.rs` generates [`Method`] from `proto/`, with each method's service, name and kind, and
//! implements [`UnaryRequest`] for the request types. All other properties of an RPC are written by hand, as
//! one row in `Method::row`. That match has no wildcard, so an RPC without a row does not compile.

use prost::Message;

/// The request of a unary RPC.
pub trait UnaryRequest: Message {
    /// The type of the response.
    type Response: Message + Default;
    /// The RPC.
    const METHOD: Method;
}

/// Which sides of an RPC are streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MethodKind {
    /// One request and one response.
    Unary,
    /// One request and a stream of responses.
    ServerStream,
    /// A stream in each direction.
    BidiStream,
}

/// What the caller needs before an RPC starts, while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// Nothing: the client may have no token yet, or the response is public.
    Open,
    /// Nothing is checked in advance. The caller's permissions are checked for each request, by the code that
    /// serves or applies it.
    PerRequest,
    /// Any user. The keys of the request may need further permissions.
    User,
    /// The role `root`.
    Root,
}

/// How the memory of an RPC's response is bounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseSize {
    /// The response does not grow with the stored data. It counts against the memory budget only while its
    /// client does not read it.
    Short,
    /// The response is one page of results, of about a mebibyte. That memory is reserved before the RPC
    /// starts.
    Page,
    /// The response is a list of users, roles or permissions. Its size is measured, and that memory reserved,
    /// before the RPC starts.
    Names,
    /// The response can have any size. The RPC reads the data in parts, and reserves the memory for each part
    /// first.
    Cursor,
}

/// The RPC changes the cluster, unless its particular request only reads.
const WRITES: u8 = 1;
/// The RPC waits for other clients, so its latency does not reflect the member's speed.
const BLOCKS: u8 = 1 << 1;
/// A learner serves the RPC.
const LEARNER: u8 = 1 << 2;
/// The RPC starts without waiting until the member has applied the latest changes to users and roles.
const NO_WAIT: u8 = 1 << 3;
/// The read-only console may call the RPC.
const CONSOLE: u8 = 1 << 4;
/// The RPC administers the cluster's members, so a replica refuses it.
const MEMBER: u8 = 1 << 5;
/// A client may retry the RPC if its outcome is unknown.
const REPEAT: u8 = 1 << 6;

macro_rules! methods {
    ($($variant:ident $service:literal $name:literal $kind:ident $($request:ty => $response:ty)?;)+) => {
        $($(impl UnaryRequest for $request {
            type Response = $response;
            const METHOD: Method = Method::$variant;
        })?)+

        /// An RPC of the client API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Method {
            $(#[doc = concat!("`", $service, "/", $name, "`")] $variant,)+
        }

        impl Method {
            /// All methods. The index of each is `method as usize`.
            pub const ALL: &'static [Method] = &[$(Method::$variant,)+];

            /// The method at a gRPC path.
            pub fn from_path(path: &str) -> Option<Method> {
                match path {
                    $(concat!("/", $service, "/", $name) => Some(Method::$variant),)+
                    _ => None,
                }
            }

            /// The gRPC path, such as `/etcdserverpb.KV/Put`.
            pub const fn path(self) -> &'static str {
                match self { $(Method::$variant => concat!("/", $service, "/", $name),)+ }
            }

            /// The service with its package, such as `etcdserverpb.KV`.
            pub const fn service(self) -> &'static str {
                match self { $(Method::$variant => $service,)+ }
            }

            /// The name within the service, such as `Put`.
            pub const fn name(self) -> &'static str {
                match self { $(Method::$variant => $name,)+ }
            }

            /// Which sides are streams.
            pub const fn kind(self) -> MethodKind {
                match self { $(Method::$variant => MethodKind::$kind,)+ }
            }
        }
    };
}

include!("generated/methods.rs");

impl Method {
    /// The requirement, the size of the response, the flags, and the JSON paths below `/v3/`.
    #[rustfmt::skip]
    const fn row(self) -> (Requirement, ResponseSize, u8, &'static [&'static str]) {
        use Method::*;
        use Requirement::*;
        use ResponseSize::*;
        match self {
            Range                => (PerRequest, Cursor, LEARNER | CONSOLE | REPEAT,           &["kv/range"]),
            RangeStream          => (PerRequest, Cursor, 0,                                    &[]),
            Put                  => (PerRequest, Cursor, WRITES,                               &["kv/put"]),
            DeleteRange          => (PerRequest, Cursor, WRITES,                               &["kv/deleterange"]),
            Txn                  => (PerRequest, Cursor, WRITES,                               &["kv/txn"]),
            Compact              => (Root,       Short,  WRITES,                               &["kv/compaction"]),

            Watch                => (PerRequest, Cursor, 0,                                    &["watch"]),

            LeaseGrant           => (User,       Short,  WRITES | REPEAT,                      &["lease/grant"]),
            LeaseRevoke          => (User,       Short,  WRITES | REPEAT,                      &["lease/revoke", "kv/lease/revoke"]),
            LeaseKeepAlive       => (PerRequest, Short,  0,                                    &["lease/keepalive"]),
            LeaseTimeToLive      => (User,       Cursor, CONSOLE | REPEAT,                     &["lease/timetolive", "kv/lease/timetolive"]),
            LeaseLeases          => (User,       Cursor, CONSOLE | REPEAT,                     &["lease/leases", "kv/lease/leases"]),

            MemberAdd            => (Root,       Short,  WRITES | MEMBER,                      &["cluster/member/add"]),
            MemberRemove         => (Root,       Short,  WRITES | MEMBER,                      &["cluster/member/remove"]),
            MemberUpdate         => (Root,       Short,  WRITES | MEMBER,                      &["cluster/member/update"]),
            MemberList           => (PerRequest, Short,  CONSOLE | REPEAT,                     &["cluster/member/list"]),
            MemberPromote        => (Root,       Short,  WRITES | MEMBER,                      &["cluster/member/promote"]),

            Alarm                => (User,       Short,  WRITES | REPEAT,                      &["maintenance/alarm"]),
            Status               => (User,       Short,  LEARNER | NO_WAIT | CONSOLE | REPEAT, &["maintenance/status"]),
            Defragment           => (Root,       Short,  WRITES,                               &["maintenance/defragment"]),
            Hash                 => (Root,       Short,  REPEAT,                               &["maintenance/hash"]),
            HashKV               => (Root,       Short,  REPEAT,                               &["maintenance/hashkv"]),
            Snapshot             => (Root,       Cursor, LEARNER,                              &["maintenance/snapshot"]),
            MoveLeader           => (Root,       Short,  WRITES | MEMBER | REPEAT,             &["maintenance/transfer-leadership"]),
            Downgrade            => (Root,       Short,  WRITES | MEMBER,                      &["maintenance/downgrade"]),

            Lock                 => (PerRequest, Short,  WRITES | BLOCKS,                      &["lock/lock"]),
            Unlock               => (PerRequest, Short,  WRITES,                               &["lock/unlock"]),

            Campaign             => (PerRequest, Short,  WRITES | BLOCKS,                      &["election/campaign"]),
            Proclaim             => (PerRequest, Short,  WRITES,                               &["election/proclaim"]),
            Leader               => (PerRequest, Cursor, 0,                                    &["election/leader"]),
            Observe              => (PerRequest, Cursor, 0,                                    &["election/observe"]),
            Resign               => (PerRequest, Short,  WRITES,                               &["election/resign"]),

            AuthEnable           => (PerRequest, Short,  WRITES,                               &["auth/enable"]),
            AuthDisable          => (PerRequest, Short,  WRITES,                               &["auth/disable"]),
            AuthStatus           => (PerRequest, Short,  NO_WAIT | CONSOLE,                    &["auth/status"]),
            Authenticate         => (Open,       Short,  NO_WAIT | CONSOLE,                    &["auth/authenticate"]),
            UserAdd              => (PerRequest, Short,  WRITES,                               &["auth/user/add"]),
            UserGet              => (PerRequest, Names,  CONSOLE | REPEAT,                     &["auth/user/get"]),
            UserList             => (PerRequest, Names,  CONSOLE | REPEAT,                     &["auth/user/list"]),
            UserDelete           => (PerRequest, Short,  WRITES,                               &["auth/user/delete"]),
            UserChangePassword   => (PerRequest, Short,  WRITES,                               &["auth/user/changepw"]),
            UserGrantRole        => (PerRequest, Short,  WRITES,                               &["auth/user/grant"]),
            UserRevokeRole       => (PerRequest, Short,  WRITES,                               &["auth/user/revoke"]),
            RoleAdd              => (PerRequest, Short,  WRITES,                               &["auth/role/add"]),
            RoleGet              => (PerRequest, Names,  CONSOLE | REPEAT,                     &["auth/role/get"]),
            RoleList             => (PerRequest, Names,  CONSOLE | REPEAT,                     &["auth/role/list"]),
            RoleDelete           => (PerRequest, Short,  WRITES,                               &["auth/role/delete"]),
            RoleGrantPermission  => (PerRequest, Short,  WRITES,                               &["auth/role/grant"]),
            RoleRevokePermission => (PerRequest, Short,  WRITES,                               &["auth/role/revoke"]),

            Overview             => (Root,       Short,  LEARNER | NO_WAIT | CONSOLE | REPEAT, &["inspect/overview"]),
            BackUp               => (Root,       Short,  LEARNER | MEMBER,                     &["inspect/backup"]),
            Usage                => (Root,       Page,   LEARNER | CONSOLE | REPEAT,           &["inspect/usage"]),
            Largest              => (Root,       Page,   LEARNER | CONSOLE | REPEAT,           &["inspect/largest"]),
            Search               => (Root,       Page,   LEARNER | CONSOLE | REPEAT,           &["inspect/search"]),
            Browse               => (User,       Page,   LEARNER | CONSOLE | REPEAT,           &["inspect/browse"]),
            Permissions          => (User,       Short,  LEARNER | NO_WAIT | CONSOLE | REPEAT, &["inspect/permissions"]),
            Members              => (Root,       Short,  LEARNER | NO_WAIT | CONSOLE | REPEAT, &["inspect/members"]),
            Render               => (User,       Page,   LEARNER | CONSOLE,                    &["inspect/render"]),
            History              => (Root,       Page,   LEARNER | CONSOLE | REPEAT,           &["inspect/history"]),
            Moment               => (Root,       Short,  LEARNER | REPEAT,                     &["inspect/moment"]),
            Diff                 => (Root,       Cursor, LEARNER,                              &["inspect/diff"]),
            Log                  => (Root,       Page,   LEARNER | CONSOLE | REPEAT,           &["inspect/log"]),
            Locks                => (Root,       Page,   LEARNER | CONSOLE | REPEAT,           &["inspect/locks"]),
            Top                  => (Root,       Short,  LEARNER | NO_WAIT | CONSOLE | REPEAT, &["inspect/top"]),
            Slow                 => (Root,       Page,   LEARNER | NO_WAIT | CONSOLE | REPEAT, &["inspect/slow"]),
            Clients              => (Root,       Page,   LEARNER | NO_WAIT | CONSOLE | REPEAT, &["inspect/clients"]),
            Curves               => (Root,       Short,  LEARNER | NO_WAIT | CONSOLE,          &["inspect/curves"]),
            Settings             => (Root,       Short,  LEARNER | NO_WAIT | CONSOLE | REPEAT, &["inspect/settings"]),

            PromoteReplica       => (PerRequest, Short,  WRITES | NO_WAIT,                     &["inspect/promotereplica"]),
            ChangeTenant         => (Root,       Short,  WRITES | MEMBER,                      &["inspect/tenant"]),
            HealthCheck          => (Open,       Short,  0,                                    &[]),
            HealthList           => (Open,       Short,  0,                                    &[]),
            HealthWatch          => (Open,       Short,  0,                                    &[]),
        }
    }

    const fn has(self, flag: u8) -> bool {
        self.row().2 & flag != 0
    }

    /// What the caller needs before the RPC starts.
    pub const fn requirement(self) -> Requirement {
        self.row().0
    }

    /// How the memory of the response is bounded.
    pub const fn response_size(self) -> ResponseSize {
        self.row().1
    }

    /// The paths of the JSON gateway, below `/v3/`. Empty if the RPC is served only by gRPC.
    pub const fn json_paths(self) -> &'static [&'static str] {
        self.row().3
    }

    /// Whether the access log and `cairn top` count the RPC as a write. For an RPC that names keys, such as
    /// `Txn`, they go by whether the particular request writes.
    pub const fn writes(self) -> bool {
        self.has(WRITES)
    }

    /// Whether the RPC waits for other clients, as `Lock` does.
    pub const fn blocks(self) -> bool {
        self.has(BLOCKS)
    }

    /// Whether a replica refuses the RPC, because it administers the cluster's members.
    pub const fn needs_member(self) -> bool {
        self.has(MEMBER)
    }

    /// Whether a client may retry the RPC if its outcome is unknown. It may then be executed twice.
    pub const fn is_repeatable(self) -> bool {
        self.has(REPEAT)
    }

    /// Whether a learner serves the RPC.
    pub const fn is_served_by_learners(self) -> bool {
        self.has(LEARNER)
    }

    /// Whether the RPC starts without waiting for the latest changes to users and roles, so that it responds
    /// at once even without a leader.
    pub const fn skips_auth_wait(self) -> bool {
        self.has(NO_WAIT)
    }

    /// Whether the read-only console may call the RPC.
    pub const fn is_console_read(self) -> bool {
        self.has(CONSOLE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(filter: impl Fn(Method) -> bool) -> String {
        let mut names: Vec<_> =
            Method::ALL.iter().filter(|method| filter(**method)).map(|one| one.name()).collect();
        names.sort_unstable();
        names.join(" ")
    }

    #[test]
    fn a_method_is_found_by_its_exact_path() {
        for (index, &method) in Method::ALL.iter().enumerate() {
            assert_eq!((Method::from_path(method.path()), method as usize), (Some(method), index));
        }
        for path in ["/etcdserverpb.KV/Drop", "/etcdserverpb.Lease/Put", "etcdserverpb.KV/Put", ""] {
            assert_eq!(Method::from_path(path), None, "{path}");
        }
    }

    /// etcd has required this since a security advisory. Before it, some of these methods had no check.
    #[test]
    fn maintenance_methods_need_the_root_role() {
        assert_eq!(
            names(|method| method.requirement() == Requirement::Root
                && !method.service().starts_with("cairnpb")),
            "Compact Defragment Downgrade Hash HashKV MemberAdd MemberPromote MemberRemove MemberUpdate MoveLeader \
             Snapshot"
        );
        assert_eq!(
            names(|method| method.requirement() == Requirement::Open),
            "Authenticate Check List Watch"
        );
    }

    #[test]
    fn only_four_writes_are_repeatable() {
        assert_eq!(
            names(|method| method.is_repeatable() && method.writes()),
            "Alarm LeaseGrant LeaseRevoke MoveLeader"
        );
    }

    #[test]
    fn the_read_only_console_cannot_write() {
        assert_eq!(
            names(|method| method.is_console_read() && (method.writes() || method == Method::BackUp)),
            ""
        );
    }
}
