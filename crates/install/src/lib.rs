//! Installs and upgrades netpipe on other hosts over SSH, and uninstalls it from this host. This
//! crate must not know the command line's options or output.
//!
//! Start reading at `deploy::FabricAddCommand::run`.

#[cfg(feature = "cluster")]
pub mod deploy;
pub mod uninstall;
