//! The store as a cluster: any that speaks etcd's v3 API.
//!
//! [`Access`] says where it is and who asks; a [`Connection`] has its services, and [`EtcdKv`] is
//! the store that the rest of netpipe works with.

mod calls;
mod connection;
mod dial;
mod fault;
mod gather;
mod inspect;
mod namespace;
mod outcome;
pub mod srv;
mod store;
mod transport;
mod trust;
mod watch;

pub use crate::access::{Access, Tls, User};
pub use connection::{Connection, open_stream};
pub use fault::{error, is_about_token, is_of_member, was_not_done};
pub use gather::Gathered;
pub use namespace::Namespace;
pub use store::EtcdKv;
pub use transport::{Transport, find_tls_hint, is_endless, was_not_sent};
pub use trust::Trust;
pub use watch::with_leader;
