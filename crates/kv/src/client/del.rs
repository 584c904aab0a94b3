//! `netpipe kv del`

use clap::Args;

use super::json::{etcd_key_value, key_value};
use super::prelude::*;
use super::store::Store;
use super::value::Keys;

/// Delete a key, or the keys of a range
///
/// Prints the number of deleted keys.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv del config/mtu
  netpipe kv del config/ --prefix --prev-kv
  netpipe kv del a c")]
pub struct Del {
    #[command(flatten)]
    keys: Keys,
    /// Print the deleted keys and values
    #[arg(long)]
    prev_kv: bool,
    /// Has no effect; accepted for compatibility with etcdctl
    #[arg(long, hide = true)]
    range: bool,
}

impl Del {
    pub fn request(self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.keys.span();
        pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.prev_kv,
        }
    }

    pub fn run(self, store: &Store, printer: Printer<'_>) -> Result<()> {
        printer.print(&store.delete(self.request())?)
    }
}

impl Answer for pb::DeleteRangeResponse {
    fn simple(&self, page: &mut Page) {
        page.line(self.deleted.to_string());
        self.prev_kvs.iter().for_each(|kv| page.key_value(kv));
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        page.field("Deleted", self.deleted);
        let kvs = self.prev_kvs.iter();
        kvs.for_each(|kv| page.key_value_fields("Prev", kv));
    }

    fn etcd(&self, _hex: bool) -> Json {
        let kvs = Json::list(self.prev_kvs.iter().map(etcd_key_value));
        headed(
            self.header,
            object! { "deleted": self.deleted, "prev_kvs": kvs },
        )
    }

    fn json(&self) -> Json {
        object! {
            "revision": revision(self.header), "deleted": self.deleted,
            "prev_kvs": Json::list(self.prev_kvs.iter().map(key_value)),
        }
    }
}
