//! Tests of the on-disk Raft log: openraft's conformance suite, power cuts, corruption, full disks
//! and size limits.

mod damage;
mod files;
mod power;
mod suite;
mod whole;
mod work;
