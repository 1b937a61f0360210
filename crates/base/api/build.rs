//! Compiles `proto/` with protox, so that a machine without protoc can build Cairn.

use std::fmt::Write as _;
use std::path::PathBuf;

use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, Kind};

/// Every file that a message or a service lives in.
const FILES: [&str; 14] = [
    "authpb/auth.proto",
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

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../../proto");
    println!("cargo:rerun-if-changed=../../../proto");
    let files: Vec<PathBuf> = FILES.iter().map(|file| root.join(file)).collect();
    let descriptors = protox::compile(&files, [&root])?;
    write_descriptors(descriptors.clone())?;
    write_methods(&descriptors)?;
    write_log_messages(descriptors.clone())?;
    tonic_prost_build::configure()
        .bytes(".")
        .extern_path(".etcdserverpb.TxnRequest", "crate::txn_request::TxnRequest")
        .codec_path("crate::codec::MessageCodec")
        .build_client(true)
        .build_server(false)
        .build_transport(false)
        .compile_fds(descriptors)?;
    Ok(())
}

/// Leaves the descriptors beside the generated code, without the comments of the files.
fn write_descriptors(mut descriptors: FileDescriptorSet) -> Result<(), Box<dyn std::error::Error>> {
    use protox::prost_reflect::prost::Message as _;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    let to = PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(to, descriptors.encode_to_vec())?;
    Ok(())
}

/// Lists every RPC for `src/method.rs`: its variant, service, name and kind, and the types of a unary one.
fn write_methods(descriptors: &FileDescriptorSet) -> Result<(), Box<dyn std::error::Error>> {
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
                let (package, service, name) = (file.package(), service.name(), method.name());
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
    let to = PathBuf::from(std::env::var("OUT_DIR")?).join("methods.rs");
    Ok(std::fs::write(to, format!("methods! {{\n{rows}}}\n"))?)
}

/// Lists the fields of every message that an entry of the log can contain, for `src/lenient.rs`.
fn write_log_messages(descriptors: FileDescriptorSet) -> Result<(), Box<dyn std::error::Error>> {
    let pool = DescriptorPool::from_file_descriptor_set(descriptors)?;
    let roots = ["etcdserverpb.InternalRaftRequest", "etcdserverpb.Request"];
    let mut messages = Vec::from_iter(roots.into_iter().filter_map(|name| pool.get_message_by_name(name)));
    let (mut rows, mut done) = (String::new(), 0);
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
    let to = PathBuf::from(std::env::var("OUT_DIR")?).join("log_messages.rs");
    Ok(std::fs::write(to, format!("&[\n{rows}]\n"))?)
}

/// The path of a message such as `.etcdserverpb.HashKVRequest`. prost writes an acronym as a word.
fn rust_type(message: &str) -> String {
    format!("crate{}", message.replace('.', "::").replace("KV", "Kv"))
}
