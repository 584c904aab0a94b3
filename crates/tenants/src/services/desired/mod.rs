//! Builds the nftables table that balances connections to a tenant's services over their backends,
//! as a pure function of the records.
//!
//! docs/design/services.md explains the design.

mod frontends;
mod maps;
mod mesh_frontends;
mod rules;

pub use frontends::{
    BackendsByFrontend, conntrack_flows_made_stale_by_edit, describe_nft_table_difference,
};
pub use maps::{BackendOwnerHash, Frontend, hairpin_set_and_key};
pub use rules::{
    build_balancer_chain, build_dnat_and_hairpin_chains, build_nft_maps_and_empty_chains,
    nft_maps_for_replica_host_ports,
};

pub const TABLE_NAME: &str = "netpipe-services";

#[cfg(test)]
mod tests;
