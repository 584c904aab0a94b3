//! Keeps the table of a router's services as the records want it.
//!
//! Every change of the table holds the lock of the services.

pub mod admit;
mod delta;
mod local;
pub mod readiness;
mod table;
pub mod wanted;
mod whole;

pub use delta::has_attachment_drift;
pub(crate) use delta::{apply_remote_changes, converge_attachments, withdraw_backend};
pub(crate) use table::existing_service_routes;
pub use table::read_active_backends;
pub(crate) use whole::{
    converge_all_routers, plan_service_changes, table_matches_routes_and_ports,
};
