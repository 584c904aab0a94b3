//! `netpipe kv defrag`

use std::time::Instant;

use clap::Args;

use super::prelude::*;
use super::remote::Endpoint;
use super::value::took;

/// Defragment the database to free the disk space of deleted keys
///
/// netpipe defragments one endpoint at a time. An endpoint may not answer other requests while it
/// is being defragmented.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv defrag --cluster --command-timeout 60s")]
pub struct Defrag {
    /// Defragment all members of the cluster
    #[arg(long)]
    cluster: bool,
}

impl Defrag {
    pub fn run(self, server: Server, printer: Printer<'_>) -> Result<()> {
        server.run_each(self.cluster, |all| async move {
            let mut done = Vec::new();
            let mut failed = 0;
            for Endpoint { name, remote } in all {
                let begin = Instant::now();
                let outcome = defragment(remote).await;
                let time = took(begin.elapsed());
                match &outcome {
                    Ok(()) => {
                        let what = "Finished defragmenting etcd member";
                        printer.out.line(&format!("{what}[{name}]. took {time}"));
                    }
                    Err(error) => {
                        failed += 1;
                        let text = format!("cannot defragment {name}, in {time}: {error}");
                        printer.out.warn(&text);
                    }
                }
                done.push(object! { "endpoint": name, "took": time, "done": outcome.is_ok() });
            }
            printer.out.json(&Json::list(done));
            match failed {
                0 => Ok(()),
                failed => Err(Error::failed(format!("{failed} of the endpoints failed"))),
            }
        })
    }
}

/// Defragments one endpoint.
pub async fn defragment(remote: Result<Remote>) -> Result<()> {
    let remote = remote?;
    let call = || async {
        remote
            .maintenance()
            .defragment(pb::DefragmentRequest {})
            .await
    };
    // After a timeout, the next member would stop answering while this one still does not.
    remote
        .within_the_given_time(remote.call(call))
        .await
        .map(drop)
}
