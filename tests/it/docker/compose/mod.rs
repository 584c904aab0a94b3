//! The real Docker Compose, with netpipe as a sidecar and as a provider. The projects of
//! examples/compose/provider run unchanged.
//!
//! These tests need `scripts/fetch compose`; `scripts/test` puts its path into NETPIPE_TEST_COMPOSE.

mod dhcp;
mod files;
pub mod gre;
mod lamp;
pub mod project;
mod provider;
mod sidecar;
mod vlan;
