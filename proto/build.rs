//! Compiles the .proto files with protox: no protoc is needed.
use std::path::PathBuf;

use protox::prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from("proto");
    let files = [
        "etcd/election.proto",
        "etcd/lock.proto",
        "nezha/v1/kv.proto",
        "nezha/v1/history.proto",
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
    tonic_prost_build::configure()
        .include_file("api.rs")
        .bytes(".")
        .codec_path("crate::codec::SizedCodec")
        .compile_fds(descriptors)?;
    Ok(())
}
