//! `netpipe kv discovery`: creates a URL through which the members of a new cluster find each
//! other.
//!
//! An existing store serves as the meeting point: it gets the expected number of members under a
//! random token.

use std::hash::{BuildHasher as _, RandomState};

use clap::Subcommand;

use super::prelude::*;

/// Use this store as the discovery service for the members of a new cluster
#[derive(Debug, Subcommand)]
pub enum ClusterDiscoverySubcommand {
    /// Create a discovery URL for a new cluster
    ///
    /// Start each member with `netpipe kv serve --discovery URL`. The members wait until all of
    /// them have registered.
    #[command(after_long_help = "\
Example:
  netpipe kv discovery new --size 3 --endpoints http://10.0.0.9:2379")]
    New {
        /// The initial number of members
        #[arg(long, value_name = "COUNT", default_value_t = 3)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=31))]
        size: u32,
    },
}

impl ClusterDiscoverySubcommand {
    pub fn run(self, server: KvServerConnector, printer: ResponsePrinter<'_>) -> Result<()> {
        let Self::New { size } = self;
        let urls = server.client_config().endpoints.iter();
        let urls: Vec<_> =
            urls.map(|url| url.format_url(server.client_config().tls.is_configured())).collect();

        // Each `RandomState` has new keys, so the hashes serve as random numbers.
        let random = || RandomState::new().hash_one(size);
        let token = format!("{:016x}{:016x}", random(), random());
        let request = pb::PutRequest {
            key: format!("/_etcd/registry/{token}/_config/size").into(),
            value: size.to_string().into(),
            ..pb::PutRequest::default()
        };
        server.connect_and_run(|remote| async move {
            call_rpc!(remote.call_at_most_once(kv.put(request)))
        })?;

        let url = format!("{}/{token}", urls.join(","));
        let is_local = |url: &String| {
            let hosts = ["unix:", "://127.", "://localhost", "://[::1]"];
            hosts.iter().any(|host| url.contains(host))
        };
        if urls.iter().any(is_local) {
            let text =
                "members on other hosts cannot use this URL: specify this store with --endpoints";
            printer.out.print_warning(text);
        }

        let fields = json_object! { "url": &url, "token": &token, "size": i64::from(size) };
        printer.print(&SuccessMessage::new(None, url, fields))
    }
}
