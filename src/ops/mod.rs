//! Operations on this host, from a typed request to an outcome. Nothing here prints.

pub mod address;
pub mod attachment;
pub mod compose;
pub mod context;
pub mod dns;
mod exposure;
pub mod firewall;
pub mod hints;
pub mod host;
pub mod ipam;
pub mod records;
pub mod router;
pub mod setup;
pub mod targets;

pub use context::Context;
pub use context::origin::{DriverCall, Origin};
pub use context::typed::Typed;
pub use records::Purpose;
pub use records::remote::{PASSWORD, Remote};
