//! Runs `netpipe kv proxy` as a child process for `netpipe agent --kv-proxy`, and restarts it
//! whenever it exits.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::shared_config::SharedStoreConfig;
use netpipe_store::MemberEndpointUrl;

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Starts a store proxy that listens on `socket`, and restarts it for as long as this process runs.
pub fn spawn_and_supervise(
    store_config: Option<SharedStoreConfig>,
    socket: &Path,
    logs_json: bool,
) -> Result<()> {
    let store_config = store_config.ok_or_else(|| {
        Error::usage("--kv-proxy requires a shared store")
            .with_hint("specify its members with --kv (NETPIPE_KV)")
    })?;
    let url = MemberEndpointUrl::from_socket_path(socket)
        .ok_or_else(|| Error::usage("--kv-proxy requires the absolute path of a socket"))?;
    if !socket.parent().is_some_and(Path::is_dir) {
        let message = format!("there is no directory for the socket `{}`", socket.display());
        return Err(
            Error::not_found(message).with_hint("create it, or pass another path to --kv-proxy")
        );
    }

    let program =
        std::env::current_exe().or_fail_with(|| "cannot find this program's executable".into())?;
    let mut args = store_config.to_cli_args()?;
    args.extend(["kv", "proxy", "--with-parent", "--listen-addr"].map(Into::into));
    args.push(url.to_string().into());

    thread::spawn(move || {
        loop {
            let mut proxy = Command::new(&program);
            proxy.args(&args).stdin(Stdio::null());
            let format = if logs_json { "json" } else { "text" };
            proxy.env("NETPIPE_LOG_FORMAT", format);
            match proxy.spawn() {
                // Ignore a wait error: another part of this process may already have reaped the
                // child.
                Ok(mut child) => drop(child.wait()),
                Err(error) => tracing::error!("cannot start the store's proxy: {error}"),
            }

            // Sleep before logging, so that nothing is logged when the agent stops together with
            // the proxy.
            thread::sleep(RESTART_DELAY);
            tracing::warn!("the store's proxy has stopped, and is being restarted");
        }
    });
    Ok(())
}
