//! The command line of netpipe. This crate parses the arguments, calls one operation of the other
//! crates, and prints the outcome. It must not know how an operation works. Start reading at
//! `cli::main`; docs/design/overview.md has the map of the crates.
//!
//! This library and all crates of the workspace are internal: any release may change their Rust
//! interface. docs/reference.md says what is stable.

pub mod cli;
