//! `netpipe kv put`

use std::ffi::OsString;
use std::io;

use clap::Args;

use super::json::{etcd_key_value, key_value};
use super::prelude::*;
use super::store::Store;
use super::value::{bytes, lease_id};
use netpipe_base::file;

/// The maximum size of a value: the largest request that a server can be set to accept.
pub const MOST: u64 = 16 << 20;

/// Set the value of a key
///
/// Without VALUE, the value is read from stdin. Put `--` before a value that starts with a dash.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv put config/mtu 1450
  netpipe kv put motd </etc/motd
  netpipe kv put host/a up --lease 694d77aa9e38260f")]
pub struct Put {
    /// The key
    key: OsString,
    /// The value
    #[arg(conflicts_with = "ignore_value")]
    value: Option<OsString>,
    /// Attach the key to the lease with this hexadecimal ID; the key is deleted when the lease ends
    #[arg(long, value_name = "ID", value_parser = lease_id, default_value = "0")]
    lease: i64,
    /// Print the previous value too
    #[arg(long)]
    prev_kv: bool,
    /// Keep the key's value
    #[arg(long)]
    ignore_value: bool,
    /// Keep the key's lease
    #[arg(long)]
    ignore_lease: bool,
}

impl Put {
    /// The request for the server. `missing` gives the value if there is no VALUE argument.
    pub fn request(self, missing: impl FnOnce() -> Result<Vec<u8>>) -> Result<pb::PutRequest> {
        let value = match self.value {
            Some(value) => bytes(value),
            None if self.ignore_value => Vec::new(),
            None => missing()?,
        };
        Ok(pb::PutRequest {
            key: bytes(self.key),
            value,
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }

    pub fn run(self, store: &Store, printer: Printer<'_>) -> Result<()> {
        let response = store.put(self.request(from_stdin)?)?;
        printer.print(&response)
    }
}

pub fn from_stdin() -> Result<Vec<u8>> {
    let value = file::read_up_to(io::stdin(), MOST + 1)
        .or_failed(|| "cannot read the value from stdin".into())?;
    match value.len() as u64 {
        0 => Err(
            Error::usage("no value was given as an argument or on stdin")
                .hint("for an empty value, pass '' as the argument"),
        ),
        1..=MOST => Ok(value),
        _ => Err(Error::usage("the value is longer than 16 MiB")),
    }
}

impl Answer for pb::PutResponse {
    fn simple(&self, page: &mut Page) {
        page.line("OK");
        self.prev_kv.iter().for_each(|kv| page.key_value(kv));
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        self.prev_kv
            .iter()
            .for_each(|kv| page.key_value_fields("Prev", kv));
    }

    fn etcd(&self, _hex: bool) -> Json {
        let before = self.prev_kv.as_ref().map(etcd_key_value);
        headed(self.header, object! { "prev_kv": before })
    }

    fn json(&self) -> Json {
        let before = self.prev_kv.as_ref().map(key_value);
        object! { "revision": revision(self.header), "prev_kv": before }
    }
}
