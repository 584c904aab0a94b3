//! Published ports, on one host or on every host of a fabric.

pub mod bound;
pub mod every_host;
pub mod ingress;
pub mod wanted;
