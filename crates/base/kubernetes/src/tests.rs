#![allow(clippy::unwrap_used)]

use std::io::Read as _;
use std::path::PathBuf;

use serde_json::json;

use super::*;

const ALL: Show = Show { secrets: true, managed_fields: true };

/// A length-delimited field with a number below 16.
fn field(number: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut bytes = vec![(number << 3) | 2];
    let mut length = content.len();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    [bytes, content].concat()
}

fn stored(api_version: &str, kind: &str, content: &[&[u8]]) -> Vec<u8> {
    let type_meta = field(1, &[&field(1, &[api_version.as_bytes()]), &field(2, &[kind.as_bytes()])]);
    [decode::MAGIC, &type_meta, &field(2, content)].concat()
}

fn named(name: &str) -> Vec<u8> {
    field(1, &[&field(1, &[name.as_bytes()])])
}

fn entry(number: u8, key: &str, value: &str) -> Vec<u8> {
    field(number, &[&field(1, &[key.as_bytes()]), &field(2, &[value.as_bytes()])])
}

fn yaml(value: &[u8]) -> String {
    render(value, Show::default()).unwrap().yaml
}

/// The protobuf files of the samples. `KUBERNETES_SAMPLES` names another folder, such as that of all kinds in
/// k8s.io/api.
fn samples() -> Vec<PathBuf> {
    let own = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data");
    let folder = std::env::var_os("KUBERNETES_SAMPLES").unwrap_or(own.into());
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let samples: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|ending| ending == "pb")).collect();
    assert!(samples.len() >= 6);
    samples
}

#[test]
fn protobuf_renders_like_the_json_that_kubernetes_writes() {
    let mut compared = 0;
    for path in samples() {
        // Samples of options and lists have no metadata of an object, and are never stored.
        let json = std::fs::read(path.with_extension("json")).unwrap();
        let Some(Stored::Object(expected)) = Stored::parse(&json) else { continue };
        if expected["metadata"].get("name").is_some() {
            let rendered = render(&std::fs::read(&path).unwrap(), ALL).unwrap().yaml;
            assert_eq!(diff_lines(&yaml::document(&expected), &rendered), "", "{}", path.display());
            compared += 1;
        }
    }
    assert!(compared >= 6);
}

#[test]
fn the_metadata_is_that_of_the_whole_object_in_either_encoding() {
    let mut compared = 0;
    for path in samples() {
        let json = std::fs::read(path.with_extension("json")).unwrap();
        let whole = &serde_json::from_slice::<Value>(&json).unwrap()["metadata"];
        let Some(owners) = whole["ownerReferences"].as_array() else { continue };
        let owner = |of: &Value| {
            let fields =
                ["uid", "apiVersion", "kind", "name"].map(|name| of[name].as_str().unwrap().to_owned());
            let [uid, api_version, kind, name] = fields;
            Owner { uid, api_version, kind, name }
        };
        let expected = Metadata {
            uid: whole["uid"].as_str().unwrap().to_owned(),
            owners: owners.iter().map(owner).collect(),
            is_terminating: whole["deletionTimestamp"].is_string(),
        };
        for value in [json, std::fs::read(&path).unwrap()] {
            assert_eq!(metadata(&value).as_ref(), Some(&expected), "{}", path.display());
        }
        compared += 1;
    }
    assert!(compared >= 6);
    let bare = Metadata { uid: String::new(), owners: Vec::new(), is_terminating: false };
    let zero_time = stored("v1", "Pod", &[&field(1, &[&field(9, &[])])]);
    let nulls =
        br#"{"kind":"A","apiVersion":"v1","metadata":{"deletionTimestamp":null,"ownerReferences":null}}"#;
    assert_eq!([metadata(&zero_time), metadata(nulls)], [Some(bare.clone()), Some(bare)]);
    for other in
        [&br#"{"apiVersion":"v1","metadata":{}}"#[..], br#"{"kind":"A","metadata":{}}"#, b"k8s:enc:a:v1:b:"]
    {
        assert_eq!(metadata(other), None);
    }
}

#[test]
fn a_pod_has_field_names_and_a_line_diff() {
    let pod = |image: &str| {
        let container =
            [field(1, &[b"nginx"]), field(2, &[image.as_bytes()]), field(4, &[b"-g"]), field(4, &[])];
        stored("v1", "Pod", &[&named("web"), &field(2, &[&field(2, &[&container.concat()]), &field(3, &[])])])
    };
    let expected = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  containers:\n  - args:\n    - -g\n    \
                    - \"\"\n    image: nginx:1.29\n    name: nginx\n";
    assert_eq!(yaml(&pod("nginx:1.29")), expected);
    assert_eq!(
        diff(&pod("nginx:1.28"), &pod("nginx:1.29"), Show::default()).unwrap(),
        "    - args:\n      - -g\n      - \"\"\n-     image: nginx:1.28\n+     image: nginx:1.29\n      name: nginx\n"
    );
    assert!(diff(b"", &pod("a"), Show::default()).unwrap().lines().all(|line| line.starts_with("+ ")));
    assert_eq!(diff(&pod("a"), &pod("a"), Show::default()).unwrap(), "");
    assert_eq!(diff(b"text", &pod("a"), Show::default()), None);
    assert_eq!(diff(b"", b"", Show::default()), None);
}

/// No rule admits no traffic, and one empty rule admits all.
#[test]
fn an_empty_rule_is_shown() {
    let policy = |rules: &[u8]| {
        let spec = field(2, &[&field(1, &[]), rules]);
        stored("networking.k8s.io/v1", "NetworkPolicy", &[&named("web"), &spec])
    };
    assert!(yaml(&policy(&[])).ends_with("spec:\n  podSelector: {}\n"));
    assert!(yaml(&policy(&field(2, &[]))).ends_with("spec:\n  ingress:\n  - {}\n  podSelector: {}\n"));
}

#[test]
fn unknown_kinds_and_fields_keep_their_numbers() {
    let spec = field(2, &[&field(1, &[b"text"]), &[0x10, 7], &field(3, &[&[0xff]]), &field(4, &[])]);
    assert_eq!(
        yaml(&stored("example.com/v1", "Widget", &[&named("w"), &spec])),
        "\"2\":\n  \"1\": text\n  \"2\": 7\n  \"3\": /w==\n  \"4\": \"\"\napiVersion: example.com/v1\nkind: Widget\n\
         metadata:\n  name: w\n"
    );
    let newer = stored("v1", "ConfigMap", &[&entry(2, "a", "b"), &field(15, &[b"new"])]);
    assert_eq!(yaml(&newer), "\"15\": new\napiVersion: v1\ndata:\n  a: b\nkind: ConfigMap\n");
}

#[test]
fn secrets_are_masked_in_every_place_and_encoding() {
    let secret = |password: &str| {
        let copy = entry(12, "kubectl.kubernetes.io/last-applied-configuration", password);
        let copy = [copy, entry(12, "kapp.k14s.io/original", password)].concat();
        let data = [entry(2, "password", password), entry(2, "user", "ann"), entry(4, "plain", password)];
        stored("v1", "Secret", &[&field(1, &[&copy]), &data.concat(), &field(15, &[password.as_bytes()])])
    };
    let as_json =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {}, "data": {"password": "aHVudGVyMg=="}});
    let damaged = stored("v1", "Secret", &[b"hunter2"]);
    for value in [secret("hunter2"), as_json.to_string().into_bytes(), damaged] {
        let masked = render(&value, Show::default()).unwrap();
        assert!(masked.has_secrets && masked.yaml.contains("(hidden, "), "{}", masked.yaml);
        assert!(!masked.yaml.contains("hunter") && !masked.yaml.contains("aHVudGVy"), "{}", masked.yaml);
        assert!(render(&value, ALL).unwrap().yaml.contains("aHVudGVyMg=="));
    }
    let changes = diff(&secret("hunter2"), &secret("hunter3"), Show::default()).unwrap();
    assert!(
        changes.contains("+   password: (hidden, 7 bytes, changed)\n    user: (hidden, 3 bytes)\n"),
        "{changes}"
    );
    assert!(!changes.contains("hunter"));
}

#[test]
fn a_truncated_secret_is_masked_wherever_it_is_cut() {
    let protobuf = stored("v1", "Secret", &[&named("db"), &entry(2, "a", "hunter2"), &entry(2, "b", "x")]);
    let kind_first = r#"{"kind":"Secret","apiVersion":"v1","metadata":{},"data":{"a":"hunter2","b":"x"}}"#;
    let kind_last = r#"{"apiVersion":"v1","data":{"a":"hunter2"},"kind":"Secret","metadata":{}}"#;
    let no_metadata = r#"{"apiVersion":"v1","kind":"Secret","stringData":{"a":"hunter2"}}"#;
    for whole in [&protobuf[..], kind_first.as_bytes(), kind_last.as_bytes(), no_metadata.as_bytes()] {
        let padded = [whole, b"\xff"].concat();
        for value in (0..=padded.len()).map(|end| &padded[..end]).chain([&whole[1..]]) {
            // A value that is not rendered is printed as it is.
            let raw = || String::from_utf8_lossy(value).into_owned();
            let shown = render(value, Show::default()).map_or_else(raw, |masked| masked.yaml);
            assert!(!shown.contains("hun") && !shown.contains("aHVu"), "{shown}");
        }
        assert_eq!(render(&padded, ALL), None);
    }
}

#[test]
fn managed_fields_appear_only_if_nothing_else_changed() {
    let object = |manager: &str, size: u8| {
        let metadata = json!({"managedFields": [{"manager": manager}]});
        json!({"apiVersion": "a/v1", "kind": "A", "metadata": metadata, "size": size})
            .to_string()
            .into_bytes()
    };
    assert!(!diff(&object("x", 1), &object("z", 2), Show::default()).unwrap().contains("manager"));
    assert!(diff(&object("x", 1), &object("z", 1), Show::default()).unwrap().contains("+   - manager: z"));
}

#[test]
fn other_values_are_not_objects_and_encrypted_ones_are_named() {
    for value in [&b""[..], b"text", b"k8s\0", b"k8s\0\xff", br#"{"kind":"Pod"}"#, b"[1]"] {
        assert_eq!(render(value, ALL), None);
    }
    let old = b"k8s:enc:aescbc:v1:key1:\x01";
    let new = b"k8s:enc:aescbc:v1:key1:\x02";
    assert_eq!(yaml(old), "# Encrypted by the Kubernetes API server with aescbc (16 bytes)\n");
    assert!(diff(old, new, Show::default()).unwrap().ends_with("(16 bytes, changed)\n"));
}

#[test]
fn strings_are_quoted_where_yaml_would_misread_them() {
    let printed = |text: &str| yaml::document(json!({ "k": text }).as_object().unwrap());
    for text in ["nginx:1.29", "100m", "10.0.0.1", "--flag=1", "/a/b", "größe", "a#b"] {
        assert_eq!(printed(text), format!("k: {text}\n"));
    }
    for text in [
        "",
        "true",
        "No",
        "1",
        "1e3",
        "0x1f",
        "1_000",
        "12:30",
        "2026-01-02",
        "a: b",
        "a #b",
        "*",
        "- a",
        " a",
    ] {
        assert_eq!(printed(text), format!("k: \"{text}\"\n"));
    }
    assert_eq!(printed("a\n\n b\n"), "k: |\n  a\n\n   b\n");
    assert_eq!(printed("a\nb"), "k: |-\n  a\n  b\n");
    assert_eq!(printed("\x1b[2J\u{9b}\u{202e}\r\n"), "k: \"\\u001b[2J\\u009b\\u202e\\r\\n\"\n");
}

#[test]
fn corrupted_and_deeply_nested_values_render_without_control_characters() {
    let check = |value: &[u8]| {
        let yaml = render(value, ALL).map(|rendered| rendered.yaml).unwrap_or_default();
        assert!(yaml.chars().all(|char| !char.is_control() || "\n\t".contains(char)), "{yaml:?}");
    };
    let service = include_bytes!("../tests/data/core.v1.Service.pb");
    for at in 0..service.len() {
        check(&service[..at]);
        for byte in [0x00, 0x1b, 0xff] {
            let mut corrupted = service.to_vec();
            corrupted[at] = byte;
            check(&corrupted);
        }
    }
    let nested = (0..5_000).fold(Vec::new(), |inner, _| field(2, &[&inner]));
    check(&stored("a/v1", "A", &[&nested]));
}

fn frame(algorithm: u8, body: &[u8]) -> Vec<u8> {
    let head = [0, b'k', b'8', b's', algorithm];
    let checksum = crc32c::crc32c(&[&head[..], body].concat());
    [&head[..], &checksum.to_le_bytes()[..], body].concat()
}

/// A frame that declares `length`, which is below 2 MiB.
fn deflated(plain: &[u8], length: usize) -> Vec<u8> {
    let mut body = vec![length as u8 | 0x80, (length >> 7) as u8 | 0x80, (length >> 14) as u8];
    flate2::read::DeflateEncoder::new(plain, flate2::Compression::fast()).read_to_end(&mut body).unwrap();
    frame(1, &body)
}

#[test]
fn a_compressed_object_reads_like_the_plain_one() {
    for path in samples().into_iter().flat_map(|path| [path.with_extension("json"), path]) {
        let plain = std::fs::read(&path).unwrap();
        let Some(expected) = render(&plain, Show::default()) else { continue };
        for value in [deflated(&plain, plain.len()), frame(0, &plain)] {
            assert_eq!(render(&value, Show::default()).as_ref(), Some(&expected), "{}", path.display());
            assert_eq!(metadata(&value), metadata(&plain));
        }
    }
}

#[test]
fn a_frame_that_the_api_server_would_refuse_is_hidden() {
    let plain = stored("v1", "Secret", &[&named("db"), &entry(2, "password", "made-up")]);
    let good = deflated(&plain, plain.len());
    let mut refused = vec![frame(2, &plain), frame(0, &good)];
    refused.extend([0, plain.len() - 1, plain.len() + 1].map(|length| deflated(&plain, length)));
    for at in 4..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        refused.extend([flipped, good[..at].to_vec(), frame(1, &good[9..at.max(9)])]);
    }
    for value in refused {
        assert!(yaml(&value).starts_with("# A damaged"), "{value:?}");
    }
    for (length, fits) in [(1_507_328, true), (1_507_329, false)] {
        assert_eq!(compression::unpack(&deflated(&vec![0; length], length)).is_some(), fits);
    }
}

#[test]
fn addresses_and_encryption_keys_are_read_from_values() {
    let all = service_addresses(include_bytes!("../tests/data/core.v1.Service.pb"));
    assert_eq!(
        Vec::from_iter(all),
        ["IP clusterIPValue", "IP clusterIPsValue", "node port 12", "node port 5"]
    );
    let spec = json!({"clusterIP": "None", "ports": [{"nodePort": 0}, 7]});
    let headless = json!({"apiVersion": "v1", "kind": "Service", "metadata": {}, "spec": spec});
    assert!(service_addresses(headless.to_string().as_bytes()).is_empty());
    assert_eq!(encryption_key(b"k8s:enc:aescbc:v1:key1:\xff:a"), Some(&b"aescbc:v1:key1"[..]));
    assert_eq!(encryption_key(b"k8s:enc:aescbc:"), None);
}
