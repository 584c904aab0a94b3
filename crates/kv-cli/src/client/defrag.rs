//! `netpipe kv defrag`: defragments the database of one or all endpoints.
//!
//! A server may not answer other requests while it defragments. So the endpoints take turns, and
//! the rest of the cluster keeps working. If one endpoint fails, the command warns, goes on with
//! the others, and fails at the end.

use std::time::Instant;

use clap::Args;

use super::prelude::*;
use super::remote::EndpointConnectResult;
use super::value_format::format_go_duration;

/// Defragment the database to free the disk space of deleted keys
///
/// netpipe defragments one endpoint at a time. An endpoint may not answer other requests while it
/// is being defragmented.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv defrag --cluster --command-timeout 60s")]
pub struct DefragArgs {
    /// Defragment all members of the cluster
    #[arg(long)]
    cluster: bool,
}

impl DefragArgs {
    pub fn run(self, server: KvServerConnector, printer: ResponsePrinter<'_>) -> Result<()> {
        server.run_with_all_endpoints(self.cluster, |endpoints| async move {
            let mut reports = Vec::new();
            let mut failed = 0;
            for EndpointConnectResult { name, remote } in endpoints {
                let start = Instant::now();
                let outcome = defragment_endpoint(remote).await;
                let elapsed = format_go_duration(start.elapsed());
                match &outcome {
                    Ok(()) => {
                        let prefix = "Finished defragmenting etcd member";
                        printer.out.print_line(&format!("{prefix}[{name}]. took {elapsed}"));
                    }
                    Err(error) => {
                        failed += 1;
                        let text = format!("cannot defragment {name}, in {elapsed}: {error}");
                        printer.out.print_warning(&text);
                    }
                }
                reports.push(
                    json_object! { "endpoint": name, "took": elapsed, "done": outcome.is_ok() },
                );
            }

            printer.out.print_json(&OrderedJson::from_items(reports));
            match failed {
                0 => Ok(()),
                failed => Err(Error::failed(format!("{failed} of the endpoints failed"))),
            }
        })
    }
}

pub async fn defragment_endpoint(remote: Result<KvServerConnection>) -> Result<()> {
    let remote = remote?;
    let call = || async { remote.maintenance().defragment(pb::DefragmentRequest {}).await };
    // Apply no default timeout: after a timeout, netpipe would go on to defragment the next member,
    // and two members would be unresponsive at once.
    remote.with_command_timeout_if_set(remote.call_at_most_once(call)).await.map(drop)
}
