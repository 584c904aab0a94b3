//! The proxy of a shared store that the agent keeps running, in the program that members run in.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::shared_config::SharedStoreConfig;
use netpipe_store::MemberEndpointUrl;

/// The pause before a proxy that has ended is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Has a proxy listen at a socket for as long as this process runs.
pub fn spawn_and_supervise(
    shared: Option<SharedStoreConfig>,
    socket: &Path,
    logs_json: bool,
) -> Result<()> {
    let shared = shared.ok_or_else(|| {
        Error::usage("--kv-proxy needs a shared store")
            .with_hint("specify its members with --kv (NETPIPE_KV)")
    })?;
    let url = MemberEndpointUrl::from_socket_path(socket)
        .ok_or_else(|| Error::usage("--kv-proxy needs the absolute path of a socket"))?;
    if !socket.parent().is_some_and(Path::is_dir) {
        let text = format!(
            "there is no directory for the socket `{}`",
            socket.display()
        );
        return Err(
            Error::not_found(text).with_hint("create it, or pass another path to --kv-proxy")
        );
    }
    let program =
        std::env::current_exe().or_fail_with(|| "cannot find this program's file".into())?;
    let mut words = shared.to_cli_args()?;
    words.extend(["kv", "proxy", "--with-parent", "--listen-addr"].map(Into::into));
    words.push(url.to_string().into());
    thread::spawn(move || {
        loop {
            let mut proxy = Command::new(&program);
            proxy.args(&words).stdin(Stdio::null());
            let format = if logs_json { "json" } else { "text" };
            proxy.env("NETPIPE_LOG_FORMAT", format);
            match proxy.spawn() {
                // Somebody else here may have waited for it.
                Ok(mut child) => drop(child.wait()),
                Err(error) => tracing::error!("cannot start the store's proxy: {error}"),
            }
            // At the end of both, nobody is left to say so.
            thread::sleep(RESTART_DELAY);
            tracing::warn!("the store's proxy has stopped, and is being restarted");
        }
    });
    Ok(())
}
