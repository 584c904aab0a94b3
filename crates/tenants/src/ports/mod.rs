//! Published ports, on one host or on every host of a fabric.

pub mod desired;
pub mod fabric_ports;
pub mod ingress;
pub mod reservation_sockets;
