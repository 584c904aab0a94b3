//! Makes the Rust code of etcd's interface from its description of itself, which
//! `scripts/generate` makes of `proto/`.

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
    let files = std::fs::read("proto/interface.bin")?;
    let files = tonic_prost_build::FileDescriptorSet::decode(files.as_slice())?;
    tonic_prost_build::configure().compile_fds(files)?;
    Ok(())
}
