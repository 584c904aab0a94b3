//! Generates the Rust code for etcd's gRPC API from `proto/interface.bin`, the descriptor set that
//! `scripts/generate` compiles from `proto/`.

fn main() {
    println!("cargo::rerun-if-changed=proto/interface.bin");
    #[cfg(feature = "etcd")]
    if let Err(error) = generate_grpc_code() {
        println!("cargo::error=cannot read proto/interface.bin: {error}");
    }
}

#[cfg(feature = "etcd")]
fn generate_grpc_code() -> Result<(), Box<dyn std::error::Error>> {
    use prost::Message;
    let bytes = std::fs::read("proto/interface.bin")?;
    let descriptors = tonic_prost_build::FileDescriptorSet::decode(bytes.as_slice())?;
    tonic_prost_build::configure().compile_fds(descriptors)?;
    Ok(())
}
