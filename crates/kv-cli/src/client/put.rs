//! `netpipe kv put`: sets the value of a key.

use std::ffi::OsString;
use std::io;

use clap::Args;

use super::json::{kv_to_etcdctl_json, kv_to_netpipe_json};
use super::prelude::*;
use super::store::KvCommandStore;
use super::value_format::{os_string_into_bytes, parse_lease_id};
use netpipe_base::file;

/// The maximum size of a value in bytes, which is the largest request that a server can be
/// configured to accept.
pub const MAX_VALUE_BYTES: u64 = 16 << 20;

/// Set the value of a key
///
/// Without VALUE, the value is read from stdin. Put `--` before a value that starts with a dash.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv put config/mtu 1450
  netpipe kv put motd </etc/motd
  netpipe kv put host/a up --lease 694d77aa9e38260f")]
pub struct KvPutArgs {
    /// The key
    key: OsString,
    /// The value
    #[arg(conflicts_with = "ignore_value")]
    value: Option<OsString>,
    /// Attach the key to the lease with this hexadecimal ID; the key is deleted when the lease ends
    #[arg(long, value_name = "ID", value_parser = parse_lease_id, default_value = "0")]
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

impl KvPutArgs {
    /// Builds the put request. `read_value` supplies the value if there is no `VALUE` argument.
    pub fn into_request(
        self,
        read_value: impl FnOnce() -> Result<Vec<u8>>,
    ) -> Result<pb::PutRequest> {
        let value = match self.value {
            Some(value) => os_string_into_bytes(value),
            None if self.ignore_value => Vec::new(),
            None => read_value()?,
        };
        Ok(pb::PutRequest {
            key: os_string_into_bytes(self.key),
            value,
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }

    pub fn run(self, store: &KvCommandStore, printer: ResponsePrinter<'_>) -> Result<()> {
        let response = store.put(self.into_request(read_value_from_stdin)?)?;
        printer.print(&response)
    }
}

pub fn read_value_from_stdin() -> Result<Vec<u8>> {
    let value = file::read_stream_truncated(io::stdin(), MAX_VALUE_BYTES + 1)
        .or_fail_with(|| "cannot read the value from stdin".into())?;
    match value.len() as u64 {
        0 => Err(Error::usage("no value was given as an argument or on stdin")
            .with_hint("for an empty value, pass '' as the argument")),
        1..=MAX_VALUE_BYTES => Ok(value),
        _ => Err(Error::usage("the value is longer than 16 MiB")),
    }
}

impl PrintableResponse for pb::PutResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line("OK");
        if let Some(kv) = &self.prev_kv {
            output.push_key_value(kv);
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        if let Some(kv) = &self.prev_kv {
            output.push_key_value_fields("Prev", kv);
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let previous = self.prev_kv.as_ref().map(kv_to_etcdctl_json);
        json_with_header(self.header, json_object! { "prev_kv": previous })
    }

    fn to_json(&self) -> OrderedJson {
        let previous = self.prev_kv.as_ref().map(kv_to_netpipe_json);
        json_object! { "revision": header_revision(self.header), "prev_kv": previous }
    }
}
