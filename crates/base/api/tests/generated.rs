//! Compiles `proto/` to `src/generated`, or checks that those files are current. They are committed, since
//! the compiler would add 40 packages to every first build.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, Kind};

/// Every file that a message or a service lives in.
const FILES: [&str; 15] = [
    "authpb/auth.proto",
    "cairnpb/activity.proto",
    "cairnpb/inspect.proto",
    "cairnpb/log.proto",
    "etcdserverpb/etcdserver.proto",
    "etcdserverpb/raft_internal.proto",
    "etcdserverpb/rpc.proto",
    "leasepb/lease.proto",
    "membershippb/membership.proto",
    "mvccpb/kv.proto",
    "raftpb/raft.proto",
    "snappb/snap.proto",
    "v3electionpb/v3election.proto",
    "v3lockpb/v3lock.proto",
    "walpb/record.proto",
];

#[test]
fn generated_code_is_current() {
    let committed = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/generated");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        generate(&committed).unwrap();
    }
    let fresh = tempfile::tempdir().unwrap();
    generate(fresh.path()).unwrap();
    let [committed, fresh] = [&*committed, fresh.path()].map(|folder| {
        let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap());
        BTreeMap::from_iter(files.map(|file| (file.file_name(), std::fs::read(file.path()).unwrap())))
    });
    assert!(committed.keys().eq(fresh.keys()), "{:?} instead of {:?}", committed.keys(), fresh.keys());
    for (name, text) in fresh {
        assert!(
            committed[&name] == text,
            "{name:?} is out of date; run `UPDATE_GOLDEN=1 cargo test -p api generated`"
        );
    }
}

fn generate(to: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../proto");
    let files: Vec<PathBuf> = FILES.iter().map(|file| root.join(file)).collect();
    let descriptors = protox::compile(&files, [&root])?;
    std::fs::write(to.join("descriptors.bin"), without_comments(descriptors.clone()))?;
    std::fs::write(to.join("methods.rs"), methods(&descriptors)?)?;
    std::fs::write(to.join("log_messages.rs"), log_messages(descriptors.clone())?)?;
    tonic_prost_build::configure()
        .out_dir(to)
        .emit_rerun_if_changed(false)
        .bytes(".")
        .extern_path(".etcdserverpb.TxnRequest", "crate::txn_request::TxnRequest")
        .codec_path("crate::codec::MessageCodec")
        .build_client(true)
        .build_server(false)
        .build_transport(false)
        .compile_fds(descriptors)?;
    Ok(())
}

/// Encodes the descriptors without the comments of the files.
fn without_comments(mut descriptors: FileDescriptorSet) -> Vec<u8> {
    use protox::prost_reflect::prost::Message as _;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    descriptors.encode_to_vec()
}

/// Lists every RPC for `src/method.rs`: its variant, service, name and kind, and the types of a unary one.
fn methods(descriptors: &FileDescriptorSet) -> Result<String, Box<dyn std::error::Error>> {
    let mut rows = String::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "Unary",
                    (false, true) => "ServerStream",
                    (true, true) => "BidiStream",
                    (true, false) => return Err(format!("{}: no transport serves it", method.name()).into()),
                };
                let package = file.package();
                let service = service.name();
                let name = method.name();
                write!(rows, "{name} \"{package}.{service}\" \"{name}\" {kind}")?;
                if kind == "Unary" {
                    write!(
                        rows,
                        " {} => {}",
                        rust_type(method.input_type()),
                        rust_type(method.output_type())
                    )?;
                }
                rows.push_str(";\n");
            }
        }
    }
    // gRPC's standard health service is not in `proto/`.
    for (name, kind) in [("Check", "Unary"), ("List", "Unary"), ("Watch", "ServerStream")] {
        writeln!(rows, "Health{name} \"grpc.health.v1.Health\" \"{name}\" {kind};")?;
    }
    Ok(format!("methods! {{\n{rows}}}\n"))
}

/// Lists the fields of every message that an entry of the log can contain, for `src/lenient.rs`.
fn log_messages(descriptors: FileDescriptorSet) -> Result<String, Box<dyn std::error::Error>> {
    let pool = DescriptorPool::from_file_descriptor_set(descriptors)?;
    let roots = ["etcdserverpb.InternalRaftRequest", "etcdserverpb.Request"];
    let mut messages = Vec::from_iter(roots.into_iter().filter_map(|name| pool.get_message_by_name(name)));
    let mut rows = String::new();
    let mut done = 0;
    while let Some(message) = messages.get(done).cloned() {
        done += 1;
        rows.push_str("&[");
        for field in message.fields() {
            let kind = match field.kind() {
                Kind::String => "Text".to_owned(),
                Kind::Bytes => "Bytes".to_owned(),
                Kind::Bool | Kind::Int64 | Kind::Uint64 | Kind::Enum(_) if !field.is_list() => {
                    "Number".to_owned()
                }
                Kind::Message(inner) => {
                    let at = messages.iter().position(|known| *known == inner).unwrap_or(messages.len());
                    messages.extend((at == messages.len()).then_some(inner));
                    format!("Message({at})")
                }
                _ => return Err(format!("{}: src/lenient.rs cannot copy it", field.full_name()).into()),
            };
            write!(rows, "({}, Field::{kind}),", field.number())?;
        }
        rows.push_str("],\n");
    }
    Ok(format!("&[\n{rows}]\n"))
}

/// The path of a message such as `.etcdserverpb.HashKVRequest`. prost writes an acronym as a word.
fn rust_type(message: &str) -> String {
    format!("crate{}", message.replace('.', "::").replace("KV", "Kv"))
}
