//! The program that `netpipe kv serve` becomes.

use std::process::ExitCode;

use netpipe_kv_server::allocator::{ALLOCATOR, Allocator};

/// A member frees on one thread what it got on another, whole tables at a time: the C library's
/// allocator has all others wait for that, and keeps twice the memory.
#[global_allocator]
static GLOBAL_ALLOCATOR: Allocator = ALLOCATOR;

fn main() -> ExitCode {
    netpipe::cli::kv_server_main()
}
