//! Generates the protobuf and gRPC types with the pure-Rust compiler `protox`, so the build does
//! not need `protoc`.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    let files = [
        "apache/rocketmq/v2/service.proto",
        "raftmq/v1/message.proto",
        "raftmq/v1/peer.proto",
        "raftmq/v1/store.proto",
        "raftmq/v1/command.proto",
        "raftmq/v1/route.proto",
        "raftmq/v1/admin.proto",
        "raftmq/v1/console.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    println!("cargo:rerun-if-changed=apache/rocketmq/v2/definition.proto");

    let descriptors = protox::compile(files, ["."])?;
    // The descriptors are embedded in the crate for gRPC reflection and request size checks.
    let out = PathBuf::from(env::var("OUT_DIR")?).join("descriptors.bin");
    fs::write(out, descriptors.encode_to_vec())?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    // `Secret` has a hand-written `Debug` implementation that redacts the key.
    config.skip_debug([".raftmq.v1.Secret"]);
    // Log ids are ordered by term, then by index, which is the order of their fields.
    config.type_attribute(".raftmq.v1.LogId", "#[derive(PartialOrd, Ord)]");
    // A `Message` takes 600 bytes. Boxing it makes the items of the `ReceiveMessage` response
    // stream cheap to move.
    config.boxed(".apache.rocketmq.v2.ReceiveMessageResponse.content.message");
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::codec::Codec")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
