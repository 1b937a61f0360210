//! Random requests to every service and random messages of peers: well-formed, with unusual contents. None of
//! them stops a member, also not at its next start, and all members keep the same data.
//!
//! `CAIRN_TEST_REQUESTS_TURNS` sets the number of runs, and `CAIRN_TEST_REQUESTS_SEED` the first seed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::raftpb::{self, MessageType};
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full};
use prost_reflect::prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, Value,
};
use tests::{Cluster, Plan, TIMEOUT};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use crate::frames;
use crate::peer_port::post;
use crate::support::{Rng, count, get};

/// A gRPC client for encoded messages.
pub(crate) struct Caller {
    endpoint: String,
    channel: Channel,
}

impl Caller {
    pub(crate) async fn new(endpoint: &str) -> Result<Self> {
        let channel = Endpoint::from_shared(endpoint.to_owned())?.connect().await?;
        Ok(Self { endpoint: endpoint.to_owned(), channel })
    }

    /// The gRPC code of the answer, or `None` after a timeout.
    pub(crate) async fn call(&self, path: &str, message: &[u8]) -> Result<Option<i32>> {
        self.call_within(TIMEOUT, path, message).await
    }

    async fn call_within(&self, limit: Duration, path: &str, message: &[u8]) -> Result<Option<i32>> {
        let request = http::Request::post(format!("{}/{path}", self.endpoint))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(tonic::body::Body::new(Full::new(Bytes::from(frames::message(message)))))?;
        let answer = async {
            let mut channel = self.channel.clone();
            let answer = tower::Service::call(channel.ready().await?, request).await?;
            if let Some(status) = tonic::Status::from_header_map(answer.headers()) {
                return anyhow::Ok(status.code() as i32);
            }
            let body = answer.into_body().collect().await?;
            let trailers = body.trailers().context("an answer without an end")?;
            Ok(tonic::Status::from_header_map(trailers).context("an end without a status")?.code() as i32)
        };
        tokio::time::timeout(limit, answer).await.ok().transpose()
    }
}

/// Methods that would make later requests fail, or remove members.
const SKIPPED_METHODS: [&str; 4] = ["AuthEnable", "MemberAdd", "Downgrade", "Defragment"];

/// Fields of the log's requests that are not proposed here.
const SKIPPED_FIELDS: [&str; 5] = [
    "auth_enable",
    "cluster_version_set",
    "downgrade_info_set",
    "downgrade_version_test",
    "cluster_member_attr_set",
];

struct RandomMessages(Rng);

impl RandomMessages {
    fn one_in(&mut self, n: u64) -> bool {
        self.0.below(n) == 0
    }

    fn of<T: Copy>(&mut self, list: &[T]) -> T {
        list[self.0.below(list.len() as u64) as usize]
    }

    fn text(&mut self) -> Vec<u8> {
        match self.0.below(12) {
            0 => Vec::new(),
            1 => vec![0],
            2 => vec![b'a'; self.of(&[255, 256, 4_096, 32_768, 32_769])],
            3 => vec![self.of(b"a\x7f "), 0],
            _ => vec![self.of(b"abcdefgh"); 1 + self.0.below(2) as usize],
        }
    }

    fn number(&mut self) -> i64 {
        match self.0.below(8) {
            0 => self.of(&[i64::MIN, -1, i64::MAX, 1 << 62, 1 << 32, i64::MAX - 1]),
            1 | 2 => self.0.below(2_000) as i64,
            _ => self.0.below(8) as i64,
        }
    }

    fn value(&mut self, kind: &Kind, depth: usize) -> Value {
        match kind {
            Kind::Bool => Value::Bool(self.one_in(3)),
            Kind::String => Value::String(String::from_utf8_lossy(&self.text()).into_owned()),
            Kind::Bytes => Value::Bytes(self.text().into()),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(self.number()),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(self.number() as u64),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(self.number() as i32),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(self.number() as u32),
            Kind::Float => Value::F32(self.number() as f32),
            Kind::Double => Value::F64(self.number() as f64),
            Kind::Enum(_) => Value::EnumNumber(if self.one_in(20) { 77 } else { self.0.below(5) as i32 }),
            Kind::Message(kind) => Value::Message(self.message(kind, depth.saturating_sub(1))),
        }
    }

    fn set(&mut self, message: &mut DynamicMessage, field: &FieldDescriptor, depth: usize) {
        if field.is_map() || depth == 0 && matches!(field.kind(), Kind::Message(_)) {
            return;
        }
        let value = if field.is_list() {
            Value::List((0..self.0.below(4)).map(|_| self.value(&field.kind(), depth)).collect())
        } else {
            self.value(&field.kind(), depth)
        };
        message.set_field(field, value);
    }

    /// A message of a kind with most of its fields.
    fn message(&mut self, kind: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        for field in kind.fields() {
            // Fields that select something are always set. Flags and filters are rare, since they make most
            // answers empty.
            let rest = if matches!(field.name(), "key" | "name" | "request") { 12 } else { 2 };
            if field.containing_oneof().is_none() && !self.one_in(rest) {
                self.set(&mut message, &field, depth);
            }
        }
        for one in kind.oneofs() {
            let fields: Vec<_> = one.fields().collect();
            let at = self.0.below(fields.len() as u64) as usize;
            self.set(&mut message, &fields[at], depth);
        }
        message
    }

    /// An entry as members propose it, or a random one.
    fn proposal(&mut self, pool: &DescriptorPool) -> Result<raftpb::Entry> {
        let kind =
            pool.get_message_by_name("etcdserverpb.InternalRaftRequest").context("the log's message")?;
        let data = match self.0.below(6) {
            0 => self.text(),
            1 => self.message(&kind, 3).encode_to_vec(),
            _ => {
                let asks = |field: &FieldDescriptor| {
                    matches!(field.kind(), Kind::Message(_)) && !SKIPPED_FIELDS.contains(&field.name())
                };
                let fields: Vec<_> = kind.fields().filter(asks).collect();
                let at = self.0.below(fields.len() as u64) as usize;
                let mut request = DynamicMessage::new(kind);
                self.set(&mut request, &fields[at], 4);
                request.encode_to_vec()
            }
        };
        let r#type = self.of(&[0, 0, 0, 0, 1, 2, 9]);
        Ok(raftpb::Entry { r#type: Some(r#type), data: Some(data.into()), ..raftpb::Entry::default() })
    }

    /// A message of a stranger to a member. Messages of a leader are harmless ones, since the member would
    /// believe them.
    fn raft(&mut self, pool: &DescriptorPool, to: u64, term: u64) -> Result<Vec<u8>> {
        let kind = self.of(&[
            MessageType::MsgProp,
            MessageType::MsgProp,
            MessageType::MsgProp,
            MessageType::MsgApp,
            MessageType::MsgAppResp,
            MessageType::MsgVote,
            MessageType::MsgVoteResp,
            MessageType::MsgPreVote,
            MessageType::MsgPreVoteResp,
            MessageType::MsgHeartbeat,
            MessageType::MsgHeartbeatResp,
            MessageType::MsgTransferLeader,
            MessageType::MsgTimeoutNow,
            MessageType::MsgReadIndex,
            MessageType::MsgReadIndexResp,
            MessageType::MsgUnreachable,
            MessageType::MsgSnap,
        ]);
        let is_leaders = matches!(kind, MessageType::MsgApp | MessageType::MsgHeartbeat);
        let number = |random: &mut Self| Some(if is_leaders { 0 } else { random.number() as u64 });
        let mut message = raftpb::Message {
            r#type: Some(kind.into()),
            to: Some(to),
            from: Some(self.of(&[1, 0x1234, u64::MAX])),
            term: Some(term + self.of(&[0, 0, 0, 1, 1_000])),
            log_term: number(self),
            index: number(self),
            commit: number(self),
            reject: Some(self.one_in(2)),
            reject_hint: number(self),
            context: Some(self.text().into()),
            ..raftpb::Message::default()
        };
        match kind {
            MessageType::MsgProp => {
                for _ in 0..=self.0.below(3) {
                    message.entries.push(self.proposal(pool)?);
                }
            }
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
                message.entries =
                    vec![raftpb::Entry { data: Some(self.text().into()), ..Default::default() }];
            }
            _ => {}
        }
        Ok(prost::Message::encode_to_vec(&message))
    }
}

/// Random requests to a running cluster.
struct Storm {
    cluster: Cluster,
    pool: DescriptorPool,
    methods: Vec<MethodDescriptor>,
    random: RandomMessages,
    /// The number of requests, and of successful ones.
    asked: usize,
    done: usize,
}

impl Storm {
    async fn new(size: usize, seed: u64) -> Result<Self> {
        let flags = ["--unsafe-no-fsync", "--heartbeat-interval", "50", "--election-timeout", "500"];
        let cluster = Cluster::start(Plan::of(size).flags(&flags)).await?;
        let pool = DescriptorPool::decode(api::DESCRIPTORS)?;
        let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let methods = methods.filter(|method| !SKIPPED_METHODS.contains(&method.name())).collect();
        Ok(Self { cluster, pool, methods, random: RandomMessages(Rng(seed)), asked: 0, done: 0 })
    }

    /// Sends requests of clients, several at a time.
    async fn clients(&mut self) -> Result<()> {
        let index = self.random.0.below(self.cluster.size() as u64) as usize;
        let caller = Caller::new(&self.cluster.endpoint(index)).await?;
        let requests: Vec<_> = (0..24)
            .map(|_| {
                // Half of them are about keys.
                let at = self.random.0.below(self.methods.len() as u64) as usize;
                let of_keys = |method: &&MethodDescriptor| method.parent_service().name() == "KV";
                let method = match self.random.one_in(2) {
                    true => &self.methods[at],
                    false => self.methods.iter().filter(of_keys).nth(at % 5).unwrap_or(&self.methods[at]),
                };
                let path = format!("{}/{}", method.parent_service().full_name(), method.name());
                // These calls may never end.
                let may_wait = method.is_server_streaming() || ["Lock", "Campaign"].contains(&method.name());
                let limit = if may_wait { Duration::from_millis(500) } else { TIMEOUT };
                (limit, path, self.random.message(&method.input(), 4).encode_to_vec())
            })
            .collect();
        // Any answer is allowed. The members are checked afterwards.
        let calls = requests.iter().map(|(limit, path, message)| caller.call_within(*limit, path, message));
        let answers = join_all(calls).await;
        self.asked += answers.len();
        self.done += answers.iter().filter(|code| matches!(code, Ok(Some(0)))).count();
        Ok(())
    }

    /// Sends messages of peers.
    async fn peers(&mut self) -> Result<()> {
        let index = self.random.0.below(self.cluster.size() as u64) as usize;
        let status = tests::wait_for("a status", async || self.cluster.status(index).await).await?;
        let port = self.cluster.peer_endpoint(index).rsplit(':').next().context("a port")?.parse()?;
        let cluster =
            get(port, "/members")?.header("x-etcd-cluster-id").context("a cluster's id")?.to_owned();
        let headers = [
            ("X-Server-Version", "3.7.5"),
            ("X-Min-Cluster-Version", "3.0.0"),
            ("X-Etcd-Cluster-ID", cluster.as_str()),
            ("X-Server-From", "1234"),
        ];
        for _ in 0..12 {
            let message = self.random.raft(&self.pool, self.cluster.id(index), status.raft_term())?;
            post(port, "/raft", &headers, message.len() as u64, &message)?;
        }
        Ok(())
    }

    /// Checks that all members run and accept writes. Disarms alarms.
    async fn check_health(&mut self, what: &str) -> Result<()> {
        let all: Vec<usize> = self.cluster.indexes().collect();
        ensure!(self.cluster.running() == all, "{what} ended a member:\n{}", self.cluster.log_tails());
        self.cluster.ready().await.with_context(|| what.to_owned())?;
        for index in all {
            let caller = Caller::new(&self.cluster.endpoint(index)).await?;
            let disarm = |alarm| api::etcdserverpb::AlarmRequest { action: 2, member_id: 0, alarm };
            let put = api::etcdserverpb::PutRequest { key: "calm".into(), ..Default::default() };
            tests::wait_for(what, async || {
                for raised in self.alarms(&caller).await {
                    let disarm = api::etcdserverpb::AlarmRequest { member_id: raised.0, ..disarm(raised.1) };
                    let _ = caller
                        .call("etcdserverpb.Maintenance/Alarm", &prost::Message::encode_to_vec(&disarm))
                        .await;
                }
                let put = caller.call("etcdserverpb.KV/Put", &prost::Message::encode_to_vec(&put)).await;
                (put.ok().flatten() == Some(0)).then_some(())
            })
            .await
            .with_context(|| format!("member {index} does not write:\n{}", self.cluster.log_tails()))?;
        }
        Ok(())
    }

    /// All alarms, with the member that raised each.
    async fn alarms(&self, caller: &Caller) -> Vec<(u64, i32)> {
        let channel = caller.channel.clone();
        let mut client = api::etcdserverpb::maintenance_client::MaintenanceClient::new(channel);
        let answer = client.alarm(api::etcdserverpb::AlarmRequest::default()).await;
        let alarms = answer.map(|answer| answer.into_inner().alarms).unwrap_or_default();
        alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect()
    }
}

async fn storm(size: usize, seed: u64) -> Result<()> {
    let mut storm = Storm::new(size, seed).await?;
    for round in 0..8 {
        storm.clients().await?;
        storm.check_health(&format!("seed {seed}, requests of round {round}")).await?;
        storm.peers().await?;
        storm.check_health(&format!("seed {seed}, messages of round {round}")).await?;
        if round % 4 == 3 {
            let index = storm.random.0.below(size as u64) as usize;
            storm.cluster.kill(index)?;
            storm
                .cluster
                .restart(index)
                .await
                .with_context(|| format!("seed {seed}, after round {round}"))?;
        }
    }
    let all: Vec<usize> = storm.cluster.indexes().collect();
    storm.cluster.wait_for_same_data(&all).await.with_context(|| format!("seed {seed}"))?;
    for index in all {
        ensure!(!storm.cluster.log(index).contains("panicked"), "seed {seed}: {}", storm.cluster.log_tails());
    }
    let Storm { asked, done, .. } = storm;
    println!("seed {seed}, {size} members: {done} of {asked} requests done");
    ensure!(done * 10 > asked, "seed {seed}: only {done} of {asked} requests had an effect");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_and_messages_stop_no_member() -> Result<()> {
    let first = count("CAIRN_TEST_REQUESTS_SEED", 1) as u64;
    for seed in first..first + count("CAIRN_TEST_REQUESTS_TURNS", 1) as u64 {
        for size in [1, 3] {
            storm(size, seed).await?;
        }
    }
    Ok(())
}
