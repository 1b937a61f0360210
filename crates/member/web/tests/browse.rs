//! What `Browse` and `Permissions` reveal to each user.

use std::collections::BTreeSet;

use api::authpb::permission::Type;
use api::cairnpb::inspect_client::InspectClient;
use api::cairnpb::{BrowseRequest, BrowseResponse, PermissionsRequest};
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use bytes::Bytes;
use testkit::Random;
use tonic::transport::Channel;

use crate::common::users::{Admin, grant_lease, signed, with_users};

async fn put(channel: &Channel, token: &str, key: &str, value: &str, lease: i64) {
    let key = Bytes::from(key.to_owned());
    let request = PutRequest { key, value: value.to_owned().into(), lease, ..Default::default() };
    KvClient::new(channel.clone()).put(signed(request, token)).await.unwrap();
}

/// All pages of a request, without what depends on the clock and the revision.
async fn pages(channel: &Channel, token: &str, mut request: BrowseRequest) -> Vec<BrowseResponse> {
    let mut inspect = InspectClient::new(channel.clone());
    let mut pages = Vec::new();
    while pages.is_empty() || !request.from.is_empty() {
        assert!(pages.len() < 100, "the pages do not end");
        let mut page = inspect.browse(signed(request.clone(), token)).await.unwrap().into_inner();
        page.header = None;
        for entry in &mut page.entries {
            entry.time = 0;
            entry.ttl = 0;
        }
        request.from = page.next.clone();
        pages.push(page);
    }
    pages
}

async fn everything(channel: &Channel, token: &str) -> Vec<BrowseResponse> {
    let mut all = Vec::new();
    for prefix in ["", "a", "a/", "a/b/", "b", "b/", "b:", "c/"] {
        for (text, limit) in [("", 2), ("", 0), ("B", 3)] {
            let request = BrowseRequest {
                prefix: prefix.into(),
                text: text.into(),
                limit,
                from: Bytes::new(),
                count_locks: true,
            };
            all.extend(pages(channel, token, request).await);
        }
    }
    all
}

#[test]
fn a_user_sees_a_store_that_has_only_the_keys_that_it_may_read() {
    with_users(
        |_| (),
        async |channel| {
            grant_lease(&channel, 7, 600).await;
            let mut users = Admin::of(&channel).await;
            users.add_role("some", &[("a/b/", "a/b0"), ("a/c", "a:b"), ("b:a", "")]).await;
            users.grant("some", Type::Read, "c/b", "\0").await;
            users.grant("some", Type::Write, "b/", "b0").await;
            users.add_user("ann", "some").await;
            users.enable().await;
            let root = users.token.clone();
            let ann = users.log_in("ann").await;

            let mut random = Random::new(1);
            let pieces = ["a", "b", "c", "a/", "b/", "c/", "a:", "b:"];
            let mut keys = BTreeSet::from(["a/b/a", "a/b0", "a:b", "b:a", "b:b", "b/a"].map(str::to_owned));
            for _ in 0..100 {
                keys.insert((0..=random.below(3)).map(|_| pieces[random.below(8) as usize]).collect());
            }
            let (readable, others): (Vec<&str>, Vec<&str>) =
                keys.iter().map(String::as_str).partition(|key| {
                    key.starts_with("a/b/") || ("a/c".."a:b").contains(key) || *key == "b:a" || *key >= "c/b"
                });
            for key in &readable {
                put(&channel, &root, key, key, 0).await;
            }
            let expected = everything(&channel, &root).await;
            assert_eq!(expected[0].keys, readable.len() as i64);

            for key in others {
                put(&channel, &root, key, key, 0).await;
            }
            put(&channel, &root, "b/lock/7", "", 7).await;
            // Its history may be compacted for this user.
            put(&channel, &root, "a/b/deleted/key", "", 0).await;
            let delete = DeleteRangeRequest { key: "a/b/deleted/key".into(), ..Default::default() };
            KvClient::new(channel.clone()).delete_range(signed(delete, &root)).await.unwrap();
            assert_eq!(everything(&channel, &ann).await, expected);

            let one = BrowseRequest { prefix: "b:".into(), ..Default::default() };
            assert_eq!(pages(&channel, &ann, one.clone()).await[0].keys, 1);
            users.revoke("some", "b:a", "").await;
            assert_eq!(pages(&channel, &ann, one).await, [BrowseResponse::default()]);
        },
    );
}

#[test]
fn a_user_may_edit_what_it_may_both_read_and_write() {
    with_users(
        |_| (),
        async |channel| {
            let mut users = Admin::of(&channel).await;
            users.add_role("some", &[("x", "\0")]).await;
            users.grant("some", Type::Read, "a", "c").await;
            users.grant("some", Type::Write, "b", "d").await;
            users.add_user("ann", "some").await;
            users.enable().await;
            let ann = users.log_in("ann").await;
            let mut inspect = InspectClient::new(channel);
            for (token, prefix, expected) in [
                (&ann, "", r"b..c x..\x00"),
                (&ann, "a", ""),
                (&ann, "b/", "b/..b0"),
                (&ann, "c", ""),
                (&users.token, "c", "c..d"),
            ] {
                let request = signed(PermissionsRequest { prefix: prefix.into() }, token);
                let response = inspect.permissions(request).await.unwrap().into_inner();
                let ranges = response.editable.iter();
                let ranges =
                    ranges.map(|one| format!("{}..{}", one.key.escape_ascii(), one.range_end.escape_ascii()));
                assert_eq!(ranges.collect::<Vec<_>>().join(" "), expected, "{prefix}");
                assert_eq!(response.is_root, *token != ann);
            }
        },
    );
}

#[test]
fn an_entry_has_the_beginning_of_its_value_unless_that_is_a_secret() {
    with_users(
        |_| (),
        async |channel| {
            grant_lease(&channel, 7, 600).await;
            put(&channel, "", "a/7", &"x".repeat(1_000), 7).await;
            put(&channel, "", "a/cut", r#"{"kind":"Secret","data":{"a":"b2xk"#, 0).await;
            // The kind comes after the part that an entry would contain.
            let secret = format!(r#"{{"data":{{"a":"{}"}},"kind":"Secret"}}"#, "b2xk".repeat(100));
            put(&channel, "", "a/whole", &secret, 0).await;
            let request = BrowseRequest { prefix: "a/".into(), count_locks: true, ..Default::default() };
            let page = InspectClient::new(channel).browse(request).await.unwrap().into_inner();
            let [leased, cut, whole] = &page.entries[..] else { panic!("{page:?}") };
            assert_eq!((leased.value.len(), leased.value_size, page.locks), (256, 1_000, 1));
            assert!(leased.lease == 7 && leased.ttl > 0, "{leased:?}");
            assert!(cut.is_secret && cut.value.is_empty(), "{cut:?}");
            assert!(whole.is_secret && whole.value.is_empty() && whole.kind == "Secret", "{whole:?}");
        },
    );
}

#[test]
fn long_values_shorten_a_page() {
    with_users(
        |config| config.max_request_bytes = 2 << 20,
        async |channel| {
            for key in ["a", "b", "c", "d"] {
                put(&channel, "", key, &"x".repeat(1_400_000), 0).await;
            }
            let pages = pages(&channel, "", BrowseRequest::default()).await;
            assert_eq!(pages.iter().map(|page| page.entries.len()).collect::<Vec<_>>(), [3, 1]);
        },
    );
}
