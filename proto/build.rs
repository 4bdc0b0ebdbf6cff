//! Compiles the .proto files with protox: no protoc is needed.
use std::path::PathBuf;

use protox::prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from("proto");
    let files = [
        "etcd/election.proto",
        "etcd/lock.proto",
        "nezha/v1/auth.proto",
        "nezha/v1/backup.proto",
        "nezha/v1/kv.proto",
        "nezha/v1/history.proto",
        "nezha/v1/import.proto",
        "nezha/v1/watch.proto",
        "nezha/v1/pipeline.proto",
        "nezha/v1/cluster.proto",
        "nezha/v1/maintenance.proto",
        "nezha/log/v1/request.proto",
        "nezha/peer/v1/peer.proto",
    ];
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(files, [&root])?;
    let mut public = descriptors.clone();
    public
        .file
        .retain(|file| !["nezha.log.v1", "nezha.peer.v1"].contains(&file.package()));
    let to = PathBuf::from(std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(to, public.encode_to_vec())?;
    // `kvctl gc status` prints these messages as JSON, and has its own format for header and history.
    let mut builder = tonic_prost_build::configure();
    for message in ["StatusResponse", "Level", "Job", "Pin", "Space", "Debt"] {
        builder = builder.type_attribute(format!(".nezha.v1.Gc{message}"), "#[derive(serde::Serialize)]");
    }
    builder
        .field_attribute(".nezha.v1.GcStatusResponse.header", "#[serde(skip)]")
        .field_attribute(".nezha.v1.GcStatusResponse.history", "#[serde(skip)]")
        // src/redacted.rs formats these messages without their secrets.
        .skip_debug([
            ".etcdserverpb.AuthenticateRequest",
            ".etcdserverpb.AuthenticateResponse",
            ".etcdserverpb.AuthUserAddRequest",
            ".etcdserverpb.AuthUserChangePasswordRequest",
            ".nezha.log.v1.Secret",
            ".nezha.v1.ImportRequest",
            ".nezha.v1.ImportUser",
        ])
        .boxed(".nezha.log.v1.Request.request.import")
        .server_mod_attribute(".", "#[doc(hidden)]")
        .include_file("api.rs")
        .bytes(".")
        .codec_path("crate::codec::SizedCodec")
        .compile_fds(descriptors)?;
    Ok(())
}
