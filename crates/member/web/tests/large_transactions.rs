//! Only its real size makes a transaction too large for the memory limit.

use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::range_request::SortTarget;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::transport::Endpoint;
use web::Access;

use crate::common::with_config;

fn operations(requests: impl Iterator<Item = Request>) -> Vec<RequestOp> {
    requests.map(|request| RequestOp { request: Some(request) }).collect()
}

#[test]
fn a_transaction_is_refused_for_its_keys_and_not_for_their_versions() {
    let change =
        |config: &mut server::Config, _| config.memory_limit = admission::MemoryLimit::Bytes(64 << 20);
    with_config(Access::default(), false, change, async |address, _, _stop| {
        let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
        let mut kv = KvClient::new(channel);
        let put = |key: String| Request::RequestPut(PutRequest { key: key.into(), ..Default::default() });
        // Each folder gets 4,000 versions: `a` of 10 keys, and `b` of 4,000.
        for round in 0..400 {
            let keys = (0..10).flat_map(|key| [format!("a/{key}"), format!("b/{round}/{key}")]);
            kv.txn(TxnRequest { success: operations(keys.map(put)), ..Default::default() }).await.unwrap();
        }
        let sorted = |folder: &str| RangeRequest {
            key: format!("{folder}/").into(),
            range_end: format!("{folder}0").into(),
            revision: 400,
            sort_target: SortTarget::Value.into(),
            ..Default::default()
        };
        let lists = |range: RangeRequest| operations(std::iter::repeat_n(Request::RequestRange(range), 120));
        let recent = RangeRequest { min_mod_revision: 400, ..sorted("b") };
        for (range, fits) in [(sorted("a"), true), (recent, true), (sorted("b"), false)] {
            for writes in [0, 1] {
                let success =
                    [lists(range.clone()), operations((0..writes).map(|_| put("c".to_owned())))].concat();
                let request = TxnRequest { success, failure: lists(range.clone()), ..Default::default() };
                match kv.txn(request).await {
                    Ok(response) => assert!(fits && response.get_ref().responses.len() == 120 + writes),
                    // The size is that of one branch.
                    Err(error) => assert!(!fits && error.message().contains("needs about 73 MiB"), "{error}"),
                }
            }
        }
    });
}
