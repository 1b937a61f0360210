//! `make-mirror`: copies keys to another cluster, and keeps them up to date.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use api::key_range::prefix_end;
use api::mvccpb::event::EventType;
use bytes::Bytes;

use crate::base::client::settings::{TlsFlags, user};
use crate::base::client::watch::Watch;
use crate::base::client::{Client, Settings};
use crate::base::command::Call;
use crate::base::failure::{ERROR, Failure};
use crate::base::output::line;
use crate::connection::connected::connect;
use crate::connection::waiting;

/// The number of keys in a read.
const PAGE_KEYS: i64 = 1000;
/// How often the number of copied keys is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Copies the keys with `prefix` in the cluster `from` to the prefix `destination` in the cluster `to`.
struct Mirror {
    from: Client,
    to: Client,
    prefix: Bytes,
    destination: Bytes,
    max_txn_ops: usize,
    copied: Arc<AtomicU64>,
}

pub(crate) async fn make_mirror(mut call: Call) -> Result<(), Failure> {
    let [destination] = &call.args[..] else {
        return Err(Failure::args("make-mirror takes one destination argument"));
    };
    let destination = destination.clone();
    let connected = call.connect_waiting().await?;
    let flags = &call.flags;
    let (name, password) =
        user(flags.text("dest-user"), flags.text("dest-password"), "Destination Password: ", flags)?;
    let tls_flags = TlsFlags {
        cert: flags.text("dest-cert"),
        key: flags.text("dest-key"),
        cacert: flags.text("dest-cacert"),
        insecure_transport: flags.is_set("dest-insecure-transport"),
        ..TlsFlags::default()
    };
    let (tls, secure) = tls_flags.read()?;
    let destination_settings = Settings {
        endpoints: vec![destination],
        tls,
        secure,
        user: name,
        password,
        token: String::new(),
        ..connected.settings.clone()
    };
    // If the binary is called as `cairn`, fail when the destination does not respond within a time limit.
    // `etcdctl` has no such limit.
    waiting::for_member(&call, &destination_settings).await?;
    let to = connect(&destination_settings).await?;
    let prefix = flags.text("prefix").to_owned();
    let destination = match (flags.text("dest-prefix"), flags.is_set("no-dest-prefix")) {
        ("", true) => String::new(),
        ("", false) => prefix.clone(),
        (named, false) => named.to_owned(),
        (_, true) => {
            let message = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(Failure::args(message));
        }
    };
    let max_txn_ops = usize::try_from(flags.int("max-txn-ops")).unwrap_or(0).max(1);
    let copied = Arc::new(AtomicU64::new(0));
    let mirror = Mirror {
        from: connected.client.clone(),
        to,
        prefix: prefix.into(),
        destination: destination.into(),
        max_txn_ops,
        copied: Arc::clone(&copied),
    };
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            // An error in printing the count is ignored, so that it does not stop the mirroring.
            let _ = line(&copied.load(Ordering::Relaxed).to_string());
        }
    });
    // The source's revision up to which the destination has the data. With a `--rev` above 1, it is assumed
    // to be the revision before `--rev`. Otherwise all keys are copied first.
    let mirrored_revision = match flags.int("rev") - 1 {
        ..=0 => mirror.copy_all().await?,
        before => before,
    };
    mirror.follow(mirrored_revision + 1).await
}

impl Mirror {
    /// The key in the destination cluster.
    fn renamed(&self, key: &Bytes) -> Bytes {
        let rest = key.strip_prefix(&self.prefix[..]).unwrap_or(key);
        [&self.destination[..], rest].concat().into()
    }

    fn range(&self) -> (Bytes, Bytes) {
        let open = Bytes::from_static(b"\0");
        if self.prefix.is_empty() {
            (open.clone(), open)
        } else {
            (self.prefix.clone(), prefix_end(&self.prefix))
        }
    }

    /// Copies all keys as of one revision, and returns that revision.
    async fn copy_all(&self) -> Result<i64, Failure> {
        let (mut key, range_end) = self.range();
        let mut revision = 0;
        loop {
            let range_end = range_end.clone();
            let request =
                RangeRequest { key, range_end, limit: PAGE_KEYS, revision, ..RangeRequest::default() };
            let response = self.from.call(request, None).await?;
            if revision == 0 {
                revision = response.header.map_or(0, |header| header.revision);
            }
            let Some(last) = response.kvs.last().map(|kv| kv.key.clone()) else { return Ok(revision) };
            for kv in response.kvs {
                let put = PutRequest { key: self.renamed(&kv.key), value: kv.value, ..PutRequest::default() };
                self.to.call(put, None).await?;
                self.copied.fetch_add(1, Ordering::Relaxed);
            }
            if !response.more {
                return Ok(revision);
            }
            key = [&last[..], &[0]].concat().into();
        }
    }

    /// Copies all changes from a revision on. The changes of one transaction are written in one transaction,
    /// as far as `--max-txn-ops` allows.
    async fn follow(&self, start_revision: i64) -> Result<(), Failure> {
        let (key, range_end) = self.range();
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let mut watch = Watch::new(&self.from, create, false);
        while let Some(notice) = watch.next().await {
            if let Some(error) = notice.error {
                return Err(Failure::new(ERROR, error));
            }
            let mut requests = Vec::new();
            let mut last_revision = 0;
            for event in notice.events {
                let kind = event.r#type();
                let Some(kv) = event.kv else { continue };
                if (last_revision != 0 && kv.mod_revision > last_revision)
                    || requests.len() == self.max_txn_ops
                {
                    self.commit(&mut requests).await?;
                }
                last_revision = kv.mod_revision;
                let key = self.renamed(&kv.key);
                requests.push(match kind {
                    EventType::Put => {
                        Request::RequestPut(PutRequest { key, value: kv.value, ..PutRequest::default() })
                    }
                    EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                        key,
                        ..DeleteRangeRequest::default()
                    }),
                });
            }
            self.commit(&mut requests).await?;
        }
        Err(Failure::new(ERROR, "the watch on the source cluster was closed, so mirroring has stopped"))
    }

    async fn commit(&self, requests: &mut Vec<Request>) -> Result<(), Failure> {
        if requests.is_empty() {
            return Ok(());
        }
        self.copied.fetch_add(requests.len() as u64, Ordering::Relaxed);
        let success = requests.drain(..).map(|request| RequestOp { request: Some(request) }).collect();
        self.to.call(TxnRequest { success, ..TxnRequest::default() }, None).await?;
        Ok(())
    }
}
