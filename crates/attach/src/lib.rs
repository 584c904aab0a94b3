//! The links of containers and namespaces: attach, detach, check and repair. It must not know any engine's protocol.
//!
//! Each layer uses only those below it:
//!
//! - for engines: `at_start` (the hook), `engine_network` with `engine_host` and `engine_nat` (the
//!   plugins), and `multihomed` for both
//! - the commands: `attach`, `detach`, `check`, `shape`, `network_change`; `stray` finds links without a record
//! - `change`: create, update, repair, remove or recover one attachment in a locked target
//! - `inspect` compares a record with the kernel, and `inherited` with its network; `dhcp` gets and renews leases
//! - `access`, `services` and `publish` change a part of the record in place, through `amend`
//! - `link`: names, steps, and the parts that depend on the kind of link

pub mod access;
pub mod amend;
pub mod at_start;
pub mod attach;
pub mod change;
pub mod check;
pub mod detach;
pub mod dhcp;
pub mod disconnected;
pub mod engine_host;
pub mod engine_nat;
pub mod engine_network;
pub mod evict;
pub mod fabric_port;
mod inherited;
pub mod inspect;
pub mod link;
pub mod network_change;
pub mod publish;
pub mod services;
pub mod shape;
pub mod stray;

pub use netpipe_tenants::multihomed;
