//! Generates Rust messages and gRPC stubs from a `.proto` file, without `protoc`. See `make proto`.

use std::error::Error;
use std::path::PathBuf;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let [schema, directory] = &arguments[..] else {
        return Err("usage: protogen SCHEMA OUTPUT_DIRECTORY".into());
    };
    let mut config = tonic_prost_build::Config::new();
    // Messages carry pages, rows and key files. Without `Debug`, they cannot be logged by accident.
    config.skip_debug(["."]);
    // Fragments share the buffer of their message.
    config.bytes([".maniac.Fragment.bytes"]);
    let builder = tonic_prost_build::configure()
        .build_transport(false)
        .use_arc_self(true)
        .out_dir(directory);
    Ok(builder.compile_fds_with_config(protox::compile([schema], schema.parent())?, config)?)
}
