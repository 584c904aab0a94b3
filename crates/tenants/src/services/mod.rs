//! Keeps the nftables table that balances a router's services in sync with the records.
//!
//! Every change to the table holds the services lock.

pub mod allocate;
pub mod desired;
mod full_sync;
mod incremental_sync;
mod local_backends;
pub mod readiness;
mod table;

pub(crate) use full_sync::{
    converge_all_routers, plan_service_changes, vips_have_routes_and_backends_veths,
};
pub use incremental_sync::service_table_differs_from_attachment;
pub(crate) use incremental_sync::{
    apply_mesh_changes_to_frontends, sync_services_of_local_attachments, withdraw_backend,
};
pub(crate) use table::existing_service_routes;
pub use table::read_active_backends;
