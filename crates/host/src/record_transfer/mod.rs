//! Moves a host's records from one store to another, when the host joins or leaves a fabric, or for
//! `setup --kv`.

pub mod import;
pub mod merge;
pub mod select;
pub mod services;
