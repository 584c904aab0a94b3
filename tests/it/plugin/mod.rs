//! netpipe as the network plugin of container engines.

mod cni;
mod cni_reference;
pub mod docker_calls;
mod engines;
mod netavark;
mod netavark_options;
