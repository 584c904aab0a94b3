//! `netpipe kv del`: deletes a key or a range of keys.

use clap::Args;

use super::json::{kv_to_etcdctl_json, kv_to_netpipe_json};
use super::prelude::*;
use super::store::KvCommandStore;
use super::value_format::KeyRangeArgs;

/// Delete a key, or the keys of a range
///
/// Prints the number of deleted keys.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv del config/mtu
  netpipe kv del config/ --prefix --prev-kv
  netpipe kv del a c")]
pub struct KvDelArgs {
    #[command(flatten)]
    keys: KeyRangeArgs,
    /// Print the deleted keys and values
    #[arg(long)]
    prev_kv: bool,
    /// Has no effect; accepted for compatibility with etcdctl
    #[arg(long, hide = true)]
    range: bool,
}

impl KvDelArgs {
    pub fn into_request(self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.keys.into_key_range();
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv }
    }

    pub fn run(self, store: &KvCommandStore, printer: ResponsePrinter<'_>) -> Result<()> {
        printer.print(&store.delete(self.into_request())?)
    }
}

impl PrintableResponse for pb::DeleteRangeResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(self.deleted.to_string());
        for kv in &self.prev_kvs {
            output.push_key_value(kv);
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        output.push_field("Deleted", self.deleted);
        for kv in &self.prev_kvs {
            output.push_key_value_fields("Prev", kv);
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let kvs = OrderedJson::from_items(self.prev_kvs.iter().map(kv_to_etcdctl_json));
        json_with_header(self.header, json_object! { "deleted": self.deleted, "prev_kvs": kvs })
    }

    fn to_json(&self) -> OrderedJson {
        json_object! {
            "revision": header_revision(self.header), "deleted": self.deleted,
            "prev_kvs": OrderedJson::from_items(self.prev_kvs.iter().map(kv_to_netpipe_json)),
        }
    }
}
