//! Tests of a member's state machine and Raft log, without a network.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]

#[path = "../../../store/tests/store/dice.rs"]
mod dice;
#[allow(dead_code)]
#[path = "../../../store/tests/store/disk.rs"]
mod disk;
mod machine;
mod raft_log;
